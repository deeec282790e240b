package request

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

func TestObserve_SecondClusterFailsAllRequests(t *testing.T) {
	conn := connectToNothing(t)
	require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}))
	require.NoError(t, conn.Usable())

	err := conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 7})
	require.ErrorIs(t, err, failure.ErrTwoClusters)
	require.ErrorContains(t, err, "a and b")

	require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xc, RaftTerm: 7}), failure.ErrTwoClusters)
	require.Equal(t, []error{err}, conn.lost())

	r := Do(within(time.Second), conn.Conn, func(context.Context, Member) (int, error) {
		t.Error("sent")
		return 0, nil
	})
	require.ErrorIs(t, r.Err, failure.ErrTwoClusters)
	require.False(t, r.Pending)
}

// One of the two clusters rejects every auth token. The client keeps rejecting both, and rarely
// logs in.
func TestSettle_TwoClustersCostFewLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		servers.Serve("a", newSecuredCluster(t, 0xa))
		servers.Serve("b", newSecuredCluster(t, 0xb))

		var logins atomic.Int64
		countLogins := Intercept(func(rpc RPC) error {
			if login, _ := rpc.Request.(*pb.AuthenticateRequest); login.GetName() != "" && rpc.Ctx.Err() == nil {
				logins.Add(1)
			}
			return rpc.Send()
		})
		conn := logInTo(t, servers, countLogins)
		require.ErrorIs(t, conn.start(), failure.ErrTwoClusters)

		// Only the logins of the second minute count.
		for range 2 {
			logins.Store(0)
			for range 60 {
				time.Sleep(time.Second)
				conn.Settle()
				require.ErrorIs(t, conn.Usable(), failure.ErrTwoClusters)
			}
		}
		require.Zero(t, logins.Load())

		servers.Stop("b")
		for range 45 {
			time.Sleep(time.Second)
			conn.Settle()
		}
		require.NoError(t, conn.Usable())
	})
}

// After two clusters have responded, the client accepts one of them once the other has missed every
// identity check for a TTL.
func TestSettle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		clusters := map[string]*memetcd.Cluster{"a": newSecuredCluster(t, 0xa), "b": newSecuredCluster(t, 0xb)}
		servers.Serve("a", clusters["a"])
		conn := logInTo(t, servers)
		require.NoError(t, conn.read(time.Second)) // makes "a" the original cluster

		// settle lets the given time pass while only the named endpoints are served.
		settle := func(seconds int, names ...string) {
			for name, cluster := range clusters {
				running := slices.Contains(servers.running(), name)
				wanted := slices.Contains(names, name)
				switch {
				case running && !wanted:
					servers.Stop(name)
				case wanted && !running:
					servers.Serve(name, cluster)
				}
			}

			for range seconds {
				time.Sleep(time.Second)
				conn.Settle()
				synctest.Wait()
			}
		}

		settle(1, "a", "b")
		require.ErrorIs(t, conn.Usable(), failure.ErrTwoClusters)

		// Time without any response doesn't count, and a response from "a" restarts the countdown.
		settle(100, "a", "b")
		settle(8, "b") // the seconds in which "b" stops and starts count too
		settle(100)
		settle(1, "b")
		settle(1, "a", "b")
		settle(10, "b")
		require.ErrorIs(t, conn.Usable(), failure.ErrTwoClusters)
		require.Len(t, conn.lost(), 1)

		settle(2, "b")
		require.NoError(t, conn.Usable())
		require.Len(t, conn.lost(), 2)
		require.ErrorIs(t, conn.lost()[1], failure.ErrRolledBack)

		require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), failure.ErrTwoClusters)
	})
}

// Settle works even if connecting takes longer than the interval between identity checks.
func TestSettle_FarFromEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		servers.Serve("a", newSecuredCluster(t, 0xa))
		slowDialer := grpc.WithContextDialer(func(ctx context.Context, endpoint string) (net.Conn, error) {
			syncutil.Sleep(ctx, 1200*time.Millisecond)
			return servers.dial(ctx, endpoint)
		})
		conn := logIn(t, ttl, []string{"a", "b"}, slowDialer)
		require.NoError(t, conn.read(time.Minute))

		servers.Stop("a")
		servers.Serve("a", newSecuredCluster(t, 0xb))
		require.ErrorIs(t, conn.read(time.Minute), failure.ErrTwoClusters)

		for range 20 {
			time.Sleep(time.Second)
			conn.Settle()
		}
		require.NoError(t, conn.Usable())
	})
}
