package trust

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

// An operator may replace the cluster with a backup. If etcd was down for a TTL, the client accepts
// the new cluster.
func TestObserve_AnotherClusterAfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		sent := c.Now()
		require.NoError(t, c.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5, Revision: 100}))

		time.Sleep(ttl + 1)
		sent = c.Now()
		require.NoError(t, c.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 50}))
		require.Len(t, c.lost, 1)
		require.ErrorIs(t, c.lost[0], failure.ErrRolledBack)
		require.ErrorContains(t, c.lost[0], "from cluster a to b")

		sent = c.Now()
		require.NoError(t, c.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 51}))
		require.NoError(t, c.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.Len(t, c.lost, 1)

		time.Sleep(ttl)
		require.ErrorIs(t, c.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), failure.ErrTwoClusters)
	})
}

// As long as the second cluster keeps responding, the countdown starts over.
func TestSettle_BothClustersRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		for range 30 {
			c.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			c.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Second)
			c.Settle()
			require.ErrorIs(t, c.Conflict(), failure.ErrTwoClusters)
		}
	})
}

// The client accepts a cluster once the other has been unresponsive for a TTL, and not a second
// earlier.
func TestSettle_AfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		respond := func(cluster uint64) { c.Observe(&pb.ResponseHeader{ClusterId: cluster}) }
		respond(0xa)
		respond(0xb)
		time.Sleep(time.Second / 2)
		respond(0xa)
		respond(0xb)

		for range 10 {
			require.ErrorIs(t, c.Conflict(), failure.ErrTwoClusters)
			time.Sleep(time.Second)
			c.Settle()
			respond(0xb)
		}
		require.ErrorIs(t, c.Conflict(), failure.ErrTwoClusters)

		time.Sleep(time.Second)
		c.Settle()
		require.NoError(t, c.Conflict())
	})
}

// Both clusters respond, but the process is paused for longer than a TTL. That time must not count,
// because the client checked neither cluster during it.
func TestSettle_AfterAProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		for range 10 {
			c.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			c.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Minute)
			c.Settle()
			require.ErrorIs(t, c.Conflict(), failure.ErrTwoClusters)
		}
	})
}

// A single endpoint may be a load balancer in front of both clusters, so it gets identity checks
// too. While those get no response, the conflict lasts.
func TestSettle_SingleEndpointIsUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		require.NoError(t, c.Observe(&pb.ResponseHeader{ClusterId: 0xa}))
		require.ErrorIs(t, c.Observe(&pb.ResponseHeader{ClusterId: 0xb}), failure.ErrTwoClusters)

		for range 2 * ttl / checkInterval {
			time.Sleep(checkInterval)
			c.Settle()
		}
		require.ErrorIs(t, c.Conflict(), failure.ErrTwoClusters)
	})
}

// If the original cluster remains after a conflict, no data was lost unless its revision says so.
func TestSettle_OriginalClusterRemains(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		original := &pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 2, Revision: 100}
		stray := &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 9, Revision: 900}
		require.NoError(t, c.ObserveQuorum(c.Now(), original))
		require.ErrorIs(t, c.ObserveQuorum(c.Now(), stray), failure.ErrTwoClusters)

		for range 2 * ttl / checkInterval {
			c.Observe(original)
			time.Sleep(checkInterval)
			c.Settle()
		}
		require.NoError(t, c.Observe(original))
		require.Len(t, c.lost, 1)
		require.ErrorIs(t, c.lost[0], failure.ErrTwoClusters)

		original.Revision = 50
		require.NoError(t, c.ObserveQuorum(c.Now(), original))
		require.Len(t, c.lost, 2)
		require.ErrorIs(t, c.lost[1], failure.ErrRolledBack)
	})
}
