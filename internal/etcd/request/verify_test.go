package request

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// Two clusters have the same user. Each rejects the other's auth tokens, and the rejections carry
// no cluster ID.
func TestDo_FindsASecondClusterThatRejectsTheAuthToken(t *testing.T) {
	for what, interceptors := range map[string][]grpc.UnaryClientInterceptor{"ShareAuthToken": {ShareAuthToken}, "another configuration": nil} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				first, second := e.newCluster(0xa), e.newCluster(0xb)
				e.start("a", first)
				e.start("b", second)
				conn := e.newConn(interceptors...)
				require.ErrorIs(t, conn.start(), ErrTwoClusters, "before the first lease is used")

				e.end("b")
				e.start("b", first)
				conn = e.newConn(interceptors...)
				require.NoError(t, conn.read(time.Minute))
				require.NoError(t, conn.Usable())
				e.end("b")
				require.NoError(t, conn.read(time.Minute))
				e.start("b", second)
				for range 10 {
					time.Sleep(probeInterval)
					conn.read(time.Minute)
				}
				synctest.Wait()
				require.ErrorIs(t, conn.Usable(), ErrTwoClusters, "the second cluster started after the client")
			})
		})
	}
}

// Clusters that were started with the same flags share an ID, and so do their members.
func TestVerify_FindsASecondClusterWithTheSameID(t *testing.T) {
	for _, member := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			e := newEndpoints(t)
			e.start("a", e.openCluster())
			e.serve("b", e.openCluster().Members()[member])
			conn := e.newConn(ShareAuthToken)
			require.ErrorContains(t, conn.start(), "different etcd clusters that share the ID 1")
			for range 30 {
				conn.Settle()
				time.Sleep(time.Second)
			}
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		})
	}
}

// Most users may not read the key that makes a member catch up. The member has caught up by the
// time it denies the read, so the second cluster is still detected.
func TestVerify_SameIDWithoutPermissionToRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		e.start("a", e.openCluster())
		e.start("b", e.openCluster())
		conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if txn, ok := req.(*pb.TxnRequest); ok && len(txn.Success) > 0 {
				return rpctypes.ErrGRPCPermissionDenied
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		}, ShareAuthToken)
		require.ErrorIs(t, conn.start(), ErrTwoClusters)
	})
}

// A miss proves nothing if the lease is new to the member, or no longer exists.
func TestVerify_MissWithinOneCluster(t *testing.T) {
	// Lookups 1 and 2 are the two probes. The member that misses the lease then sends 3 and 5, and
	// its witness sends 4.
	for what, misses := range map[string][]int64{"new lease": {1}, "etcd leader lagging": {1, 3}, "revoked lease": {1, 3, 4, 5}} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				cluster := e.openCluster()
				e.start("a", cluster)
				e.start("b", cluster)
				var lookups atomic.Int64
				conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					err := invoke(ctx, method, req, reply, cc, opts...)
					if resp, ok := reply.(*pb.LeaseTimeToLiveResponse); ok && err == nil && slices.Contains(misses, lookups.Add(1)) {
						resp.TTL = -1
						time.Sleep(ms)
					}
					return err
				}, ShareAuthToken)
				require.NoError(t, conn.start())
				require.Greater(t, lookups.Load(), int64(2))
			})
		})
	}
}

// However many leases a client starts with, it probes each member once.
func TestVerify_ProbesEachMemberOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := e.newCluster(0xa)
		e.start("a", cluster)
		e.start("b", cluster)
		var probes atomic.Int64
		conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if _, ok := req.(*pb.LeaseTimeToLiveRequest); ok {
				probes.Add(1)
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		}, ShareAuthToken)
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() { assert.NoError(t, conn.start()) })
		}
		all.Wait()
		require.Equal(t, int64(2), probes.Load())
	})
}

// An unresponsive member delays only the first lease, and its late response still counts.
func TestVerify_UnresponsiveMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster, frozen := e.newCluster(0xa), e.newCluster(0xb)
		e.start("a", cluster)
		conn := e.newConn(ShareAuthToken)
		e.start("b", frozen)
		frozen.Members()[1].Pause()
		for _, want := range []time.Duration{verifyWait, 0} {
			began := time.Now()
			require.NoError(t, conn.Verify(within(time.Minute), 1))
			require.Equal(t, want, time.Since(began))
		}
		require.NoError(t, conn.read(time.Minute))
		frozen.Members()[1].Resume(0)
		time.Sleep(time.Second)
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
	})
}

// With grpc.WithBlock, dialing a member that is down never returns. That must not block Close.
func TestVerify_BlockingDialer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := e.newCluster(0xa)
		e.start("a", cluster)
		//lint:ignore SA1019 programs use it
		conn := e.newConnWith(grpc.WithBlock())
		cluster.ExpireTokens()
		began := time.Now()
		require.NoError(t, conn.start())
		require.LessOrEqual(t, time.Since(began), verifyWait+authTokenGrace)
		began = time.Now()
		conn.cancel()
		conn.tasks.Wait()
		require.Zero(t, time.Since(began))
	})
}
