package request_test

import (
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcd/lease"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
)

func init() { lease.IgnoreSuspension() }

// A keepalive waits for a CPU three times, so a starved process sends it that much earlier, by at
// most half an interval. This test isn't in package lease, which can't simulate starvation.
func TestStarvation_LeasesAreRenewedEarly(t *testing.T) {
	const s = time.Second
	for starvation, due := range map[time.Duration]time.Duration{0: 20 * s, 2 * s: 14 * s, 5 * s: 10 * s} {
		synctest.Test(t, func(t *testing.T) {
			p := lease.NewPool(lease.Config{
				Conn: request.NewStarvedConn(t, starvation), TTL: time.Minute, Timeout: s, Log: slog.New(slog.DiscardHandler),
				Open: t.Context(), Live: t.Context(), Attend: func(*lease.Lease) {}, OnLost: func(*lease.Lease) {},
			})
			t.Cleanup(p.Wait)
			l, err := p.Get(retry.Limit{Ctx: t.Context(), Deadline: time.Now().Add(s)})
			require.NoError(t, err)
			full := l.Remaining()
			time.Sleep(due - s)
			require.Equal(t, full-due+s, l.Remaining(), "renewed too early with a starvation of %v", starvation)
			time.Sleep(2 * s)
			require.Equal(t, full-s, l.Remaining(), "not renewed in time with a starvation of %v", starvation)
		})
	}
}
