package lease

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// When a keepalive is due, and how long its response may take, for a TTL of a minute.
const (
	interval = time.Minute / 3
	overdue  = time.Minute / 16
)

// All members respond to probes, so only the timer can cause the resends. The first keepalive
// succeeds, which leaves an open stream for the second.
func TestRenewer_ResendsToEachOtherMemberInTurn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type arrival struct {
			member any
			at     time.Duration
		}
		start := time.Now()
		arrivals := make(chan arrival, 100)
		renew := func(ctx context.Context, _ int64) (*pb.LeaseKeepAliveResponse, error) {
			if time.Since(start) < 2*interval {
				return renewed(60, 1), nil
			}
			arrivals <- arrival{ctx.Value(memberID{}), time.Since(start)}
			return nil, etcdtest.Hang(ctx)
		}

		// An identity check would show that all members are equally fast.
		conn := newConn(t, &fakeLeases{checksHang: true, renew: renew})
		etcdtest.PreferFirstMember(conn)
		startLeaseOn(t, conn, time.Minute)

		for i, member := range []uint64{1, 2, 3, 1, 2, 3} {
			due := 2*interval + time.Duration(i)*overdue
			require.Equal(t, arrival{member, due}, <-arrivals)
		}
	})
}

// The round takes twice as long as one keepalive may, but each response follows the last quickly.
func TestRenewer_NoResendWhileARoundMakesProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const leases = maxUnread * 3 / 2
		p, etcd, auth := newPool(t, ignore)
		auth.enable()
		etcd.renew = renewsAfter(2*overdue/leases, 60)

		for i := range leases {
			mustGet(t, p, fmt.Sprint("queue ", i))
		}
		time.Sleep(interval + 3*overdue)

		require.EqualValues(t, leases, etcd.renewals.Load())
		require.EqualValues(t, 1, etcd.streams.Load())
		for _, l := range p.All() {
			require.NotNil(t, l.renewal.Load())
		}
	})
}

// etcd rejects the first stream's auth token, and the login takes long enough for several resends.
// Only one attempt waits for it, and starts without a backoff. If that attempt's keepalive then
// hangs, it is resent as usual.
func TestRenewer_OneAttemptWaitsForALogin(t *testing.T) {
	const login = 3*overdue + time.Second
	for name, hung := range map[string]int64{"then succeeds": 0, "then hangs": 1} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				etcd := &fakeLeases{renew: func(ctx context.Context, stream int64) (*pb.LeaseKeepAliveResponse, error) {
					switch {
					case stream == 1:
						return nil, rpctypes.ErrGRPCInvalidAuthToken
					case stream <= 1+hung:
						return nil, etcdtest.Hang(ctx)
					}
					return renewed(60, 1), nil
				}}
				etcd.auth.Login = secondLoginTakes(login)

				start := time.Now()
				l := startLease(t, time.Minute, etcd)
				time.Sleep(2 * interval)

				require.EqualValues(t, 3, etcd.auth.Logins.Load(), "the first login, the slow one and its backstop")
				require.Equal(t, 2+hung, etcd.streams.Load())
				require.NotNil(t, l.renewal.Load())
				require.Equal(t, interval+login+time.Duration(hung)*overdue, lastRenewal(l).Sub(start))
			})
		})
	}
}

// A keepalive is resent on a second stream, which responds before the first one does.
func TestRenewer_KeepsTheFasterStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		streams := make(chan int64, 100) // of each keepalive
		etcd := &fakeLeases{renew: func(ctx context.Context, stream int64) (*pb.LeaseKeepAliveResponse, error) {
			streams <- stream
			if stream == 1 {
				syncutil.Sleep(ctx, 2*overdue)
			}
			return renewed(60, 1), nil
		}}

		startLease(t, time.Minute, etcd)
		firstFour := []int64{<-streams, <-streams, <-streams, <-streams}

		require.Equal(t, []int64{1, 2, 2, 2}, firstFour)
		require.EqualValues(t, 1, etcd.closed.Load(), "the late stream should be closed gracefully")
	})
}
