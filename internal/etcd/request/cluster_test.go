package request

import (
	"context"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

func TestObserve_SecondClusterFailsAllRequests(t *testing.T) {
	conn := newConn(t)
	require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}))
	require.NoError(t, conn.Usable())
	var reported []error
	conn.OnDataLost = func(err error) { reported = append(reported, err) }
	err := conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 7})
	require.ErrorIs(t, err, ErrTwoClusters)
	require.ErrorContains(t, err, "a and b")
	require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xc, RaftTerm: 7}), ErrTwoClusters)
	require.Equal(t, []error{err}, reported)
	r := Do(within(time.Second), conn, func(context.Context) (int, error) { t.Error("sent"); return 0, nil })
	require.ErrorIs(t, r.Err, ErrTwoClusters)
	require.False(t, r.Pending)
}

// An operator may replace the cluster with a backup. If etcd was down for a TTL, the client accepts
// the new cluster.
func TestObserve_AnotherClusterAfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		var reported []error
		conn.OnDataLost = func(err error) { reported = append(reported, err) }
		sent := conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5, Revision: 100}))
		time.Sleep(conn.TTL + 1)
		sent = conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 50}))
		require.Len(t, reported, 1)
		require.ErrorIs(t, reported[0], ErrRolledBack)
		require.ErrorContains(t, reported[0], "from cluster a to b")
		sent = conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 51}))
		require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.Len(t, reported, 1)

		time.Sleep(conn.TTL)
		require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), ErrTwoClusters)
	})
}

// One of the two clusters rejects every auth token. The client keeps rejecting both, and rarely
// logs in.
func TestSettle_TwoClustersCostFewLogins(t *testing.T) {
	for what, c := range map[string]struct {
		interceptors []grpc.UnaryClientInterceptor
		most         int64 // logins a minute
	}{"ShareAuthToken": {[]grpc.UnaryClientInterceptor{ShareAuthToken}, 0}, "another configuration": {nil, 4}} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				e.start("a", e.newCluster(0xa))
				e.start("b", e.newCluster(0xb))
				var logins atomic.Int64
				conn := e.newConn(append(c.interceptors, func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					if login, _ := req.(*pb.AuthenticateRequest); login.GetName() != "" && ctx.Err() == nil {
						logins.Add(1)
					}
					return invoke(ctx, method, req, reply, cc, opts...)
				})...)
				require.ErrorIs(t, conn.start(), ErrTwoClusters)
				for range 2 {
					logins.Store(0)
					for range 60 {
						time.Sleep(time.Second)
						conn.Settle()
						require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
					}
				}
				require.LessOrEqual(t, logins.Load(), c.most)

				e.end("b")
				for range 45 {
					time.Sleep(time.Second)
					conn.Settle()
				}
				require.NoError(t, conn.Usable())
			})
		})
	}
}

// As long as the second cluster keeps responding, the countdown starts over.
func TestSettle_BothClustersRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		for range 30 {
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Second)
			conn.Settle()
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		}
	})
}

// After two clusters have responded, the client accepts one of them once the other has missed every
// probe for a TTL.
func TestSettle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		clusters := map[string]*memetcd.Cluster{"a": e.newCluster(0xa), "b": e.newCluster(0xb)}
		e.start("a", clusters["a"])
		conn := e.newConn(ShareAuthToken)
		var reported []error
		conn.OnDataLost = func(err error) { reported = append(reported, err) }
		settle := func(seconds int, names ...string) {
			for name, cluster := range clusters {
				switch runs := e.stop[name] != nil; {
				case runs && !slices.Contains(names, name):
					e.end(name)
				case !runs && slices.Contains(names, name):
					e.start(name, cluster)
				}
			}
			for range seconds {
				time.Sleep(time.Second)
				conn.Settle()
				synctest.Wait()
			}
		}
		settle(1, "a", "b")
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		settle(100, "a", "b")
		settle(8, "b") // the seconds in which "b" stops and starts count too
		settle(100)
		settle(1, "b")
		settle(1, "a", "b")
		settle(10, "b")
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		require.Len(t, reported, 1)
		settle(2, "b")
		require.NoError(t, conn.Usable())
		require.Len(t, reported, 2)
		require.ErrorIs(t, reported[1], ErrRolledBack)
		require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), ErrTwoClusters)
	})
}

// The client accepts a cluster once the other has been unresponsive for a TTL, and not a second
// earlier.
func TestSettle_AfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		respond := func(cluster uint64) { conn.Observe(&pb.ResponseHeader{ClusterId: cluster}) }
		respond(0xa)
		respond(0xb)
		time.Sleep(time.Second / 2)
		respond(0xa)
		respond(0xb)
		for range 10 {
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
			time.Sleep(time.Second)
			conn.Settle()
			respond(0xb)
		}
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		time.Sleep(time.Second)
		conn.Settle()
		require.NoError(t, conn.Usable())
	})
}

// Both clusters respond, but the process is paused for longer than a TTL. That time must not count,
// because the client probed neither cluster during it.
func TestSettle_AfterAProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		for range 10 {
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Minute)
			conn.Settle()
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		}
	})
}

// Settle works even if connecting takes longer than the interval between probes.
func TestSettle_FarFromEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		e.delay = 1200 * time.Millisecond
		e.start("a", e.newCluster(0xa))
		conn := e.newConn(ShareAuthToken)
		require.NoError(t, conn.read(time.Minute))
		e.end("a")
		e.start("a", e.newCluster(0xb))
		require.ErrorIs(t, conn.read(time.Minute), ErrTwoClusters)
		for range 20 {
			time.Sleep(time.Second)
			conn.Settle()
		}
		require.NoError(t, conn.Usable())
	})
}
