package guarantees

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The TTL of a detached lock behaves as Detach and Extend document: etcd rounds it up, Extend
// restarts it, and so does an election.
func TestDetachedTTL(t *testing.T) {
	t.Parallel()
	ctx := t.Context()
	cluster := etcdtest.New(t, etcdtest.Options{Members: 3})
	leader, err := cluster.Leader()
	require.NoError(t, err)
	follower := []string{cluster.Endpoints()[(leader+1)%3]} // stays up
	c := newClient(t, follower, 5, 60)
	etcd := etcdtest.Connect(t, follower)

	detach := func(name string, ttl time.Duration) int64 {
		token, err := mustLock(t, c, name).Detach(ctx, ttl)
		require.NoError(t, err)
		return token
	}
	lease := func(name string) *clientv3.LeaseTimeToLiveResponse {
		h, err := c.Holder(ctx, name)
		require.NoError(t, err)
		resp, err := etcd.TimeToLive(ctx, clientv3.LeaseID(h.Lease))
		require.NoError(t, err)
		return resp
	}

	detach("minimum", 100*time.Millisecond)
	require.EqualValues(t, 2, lease("minimum").GrantedTTL)
	detach("long", time.Minute+time.Millisecond)
	require.EqualValues(t, 61, lease("long").GrantedTTL)

	// Extend is called after more than a second, so without it the lock would expire too early,
	// even though etcd checks for expired leases only twice a second.
	token := detach("extended", 3*time.Second)
	etcdtest.Eventually(t, "less than 2 s are left", func() bool { return lease("extended").TTL < 2 })
	until, err := c.Extend(ctx, "extended", token)
	require.NoError(t, err)

	turn := startWait(t, c, "extended")
	next := etcdtest.Receive(t, turn)
	require.NoError(t, next.Err)
	require.Negative(t, time.Until(until), "the lock expired before the time that Extend returned")
	_, err = c.Extend(ctx, "extended", token)
	require.ErrorIs(t, err, locker.ErrLost)

	before := lease("long").TTL
	require.NoError(t, cluster.Stop(leader)) // transfers the leadership
	etcdtest.Eventually(t, "the election has restarted the TTL", func() bool { return lease("long").TTL > before })
}
