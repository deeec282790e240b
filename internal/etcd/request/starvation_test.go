package request_test

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/lease"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// getLease returns a lease with a TTL of one minute.
func getLease(t *testing.T, conn *request.Conn) *lease.Lease {
	pool := lease.NewPool(lease.Config{
		Conn:    conn,
		TTL:     time.Minute,
		Timeout: time.Second,
		Log:     slog.New(slog.DiscardHandler),
		Open:    t.Context(),
		Live:    t.Context(),
		Attend:  func(*lease.Lease) {},
		OnLost:  func(*lease.Lease) {},
	})
	t.Cleanup(pool.Wait)

	l, err := pool.Get(retry.Limit{Ctx: t.Context(), Deadline: time.Now().Add(time.Second)})
	require.NoError(t, err)
	return l
}

// A keepalive waits for a CPU three times, so a starved process sends it that much earlier, by at
// most half an interval. This test isn't in package lease, which can't simulate starvation.
func TestStarvation_LeasesAreRenewedEarly(t *testing.T) {
	const s = time.Second
	for starvation, due := range map[time.Duration]time.Duration{0: 20 * s, 2 * s: 14 * s, 5 * s: 10 * s} {
		synctest.Test(t, func(t *testing.T) {
			l := getLease(t, request.NewStarvedConn(t, starvation))
			full := l.Remaining()

			time.Sleep(due - s)
			require.Equal(t, full-due+s, l.Remaining(), "renewed too early with a starvation of %v", starvation)

			time.Sleep(2 * s)
			require.Equal(t, full-s, l.Remaining(), "not renewed in time with a starvation of %v", starvation)
		})
	}
}

// Slow keepalives are resent less often, so that they add no load to a slow cluster. That doesn't
// apply if the process itself is what makes them slow.
func TestStarvation_KeepalivesStayFrequent(t *testing.T) {
	const s = time.Second
	for starvation, interval := range map[time.Duration]time.Duration{0: 15 * s, 7 * s: time.Minute / 16} {
		synctest.Test(t, func(t *testing.T) {
			var sent atomic.Int64
			conn := request.NewStarvedConn(t, starvation, readLate(20*s, &sent))
			l := getLease(t, conn)
			time.Sleep(time.Minute)

			sent.Store(0)
			time.Sleep(100 * interval)
			require.True(t, l.Alive())
			require.EqualValues(t, 100, sent.Load(), "keepalives with a starvation of %v", starvation)
		})
	}
}

// readLate returns the option that makes each stream a [lateStream].
func readLate(delay time.Duration, sent *atomic.Int64) grpc.DialOption {
	return grpc.WithChainStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn,
		method string, open grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, cc, method, opts...)
		return lateStream{ClientStream: stream, ctx: ctx, delay: delay, sent: sent}, err
	})
}

// A lateStream counts its requests, and reads each response after a delay.
type lateStream struct {
	grpc.ClientStream
	ctx   context.Context
	delay time.Duration
	sent  *atomic.Int64
}

func (s lateStream) SendMsg(m any) error {
	s.sent.Add(1)
	return s.ClientStream.SendMsg(m)
}

func (s lateStream) RecvMsg(m any) error {
	syncutil.Sleep(s.ctx, s.delay)
	return s.ClientStream.RecvMsg(m)
}
