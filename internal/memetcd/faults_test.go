package memetcd

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const ttl = 10 * time.Second

// newCluster returns a three-member cluster that is closed when the test ends.
func newCluster(t *testing.T) *Cluster {
	c := New(Config{Members: 3})
	t.Cleanup(c.Close)
	return c
}

// hold puts a key under a new lease, and returns the lease.
func hold(t *testing.T, m *Member, key string) (lease int64) {
	t.Helper()
	granted, err := m.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: int64(ttl / time.Second)})
	require.NoError(t, err)
	_, err = m.Put(t.Context(), &pb.PutRequest{Key: []byte(key), Lease: granted.ID})
	require.NoError(t, err)
	return granted.ID
}

// A consistency is the guarantee that a read asks for.
type consistency int

const (
	linearizable consistency = iota
	serializable
)

// get reads a key, and returns nil if it is absent.
func get(t *testing.T, m *Member, key string, level consistency) *mvccpb.KeyValue {
	t.Helper()
	resp, err := m.Range(t.Context(), &pb.RangeRequest{Key: []byte(key), Serializable: level == serializable})
	require.NoError(t, err)
	if len(resp.Kvs) == 0 {
		return nil
	}
	return resp.Kvs[0]
}

func renew(t *testing.T, m *Member, lease int64) *pb.LeaseKeepAliveResponse {
	t.Helper()
	resp, err := m.KeepAlive(t.Context(), &pb.LeaseKeepAliveRequest{ID: lease})
	require.NoError(t, err)
	return resp
}

// pass advances virtual time by d, and waits for the timers that have become due.
func pass(d time.Duration) {
	synctest.Sleep(d)
}

func TestPausedLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		former := c.Leader()
		other := c.Members()[1]
		old := hold(t, other, "old")
		time.Sleep(ttl / 2)
		young := hold(t, other, "young")

		former.Pause()
		c.ElectLeader()
		require.NotEqual(t, former, c.Leader())

		for range 3 {
			time.Sleep(ttl / 5)
			require.EqualValues(t, 10, renew(t, other, old).TTL)
			require.EqualValues(t, 10, renew(t, other, young).TTL)
		}
		former.Resume(time.Second)

		require.Nil(t, get(t, other, "old", linearizable), "the lease should expire by the former leader's clock")
		require.NotNil(t, get(t, other, "young", linearizable))

		// Until it learns of the election, the former leader responds with its old term.
		stale := renew(t, former, young)
		require.EqualValues(t, firstTerm, stale.Header.RaftTerm)
		require.EqualValues(t, 10, stale.TTL)
		require.EqualValues(t, firstTerm+1, renew(t, other, young).Header.RaftTerm)

		pass(time.Second)
		require.EqualValues(t, firstTerm+1, renew(t, former, young).Header.RaftTerm)

		pass(ttl)
		require.Nil(t, get(t, former, "young", linearizable), "the lease is no longer being renewed")
	})
}

// A paused leader that is not replaced stalls the cluster. Leases that expire meanwhile are revoked
// when it resumes.
func TestPausedLeader_NotReplaced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		other := c.Members()[1]
		hold(t, other, "a")

		c.Leader().Pause()
		ctx, cancel := context.WithTimeout(t.Context(), 2*ttl)
		defer cancel()
		_, err := other.Put(ctx, &pb.PutRequest{Key: []byte("b")})
		require.ErrorContains(t, err, "deadline")
		require.NotNil(t, get(t, other, "a", serializable))

		c.Leader().Resume(0)
		require.Nil(t, get(t, other, "a", linearizable))
		require.Nil(t, get(t, other, "b", linearizable))
	})
}

func TestNoQuorum(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		leader, second, third := c.Members()[0], c.Members()[1], c.Members()[2]

		leader.Pause()
		second.Pause()
		c.ElectLeader()
		require.Equal(t, leader, c.Leader(), "there is no election without quorum")

		time.AfterFunc(time.Minute, func() {
			second.Resume(0)
			c.ElectLeader()
		})
		start := time.Now()
		_, err := third.Range(t.Context(), &pb.RangeRequest{Key: []byte("a")})
		require.ErrorContains(t, err, "leader changed")
		require.Equal(t, time.Minute, time.Since(start))
		require.Nil(t, get(t, third, "a", linearizable))
	})
}

func TestMemberLags(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		behind, other := c.Members()[1], c.Members()[2]

		behind.Lag(true)
		hold(t, other, "a")
		require.Nil(t, get(t, behind, "a", serializable))

		time.AfterFunc(time.Second, func() { behind.Lag(false) })
		require.NotNil(t, get(t, behind, "a", linearizable), "waits until the member has caught up")
		require.NotNil(t, get(t, behind, "a", serializable))

		behind.Lag(true)
		hold(t, other, "b")
		time.AfterFunc(time.Second, func() { behind.Lag(false) })
		resp, err := behind.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 10})
		require.NoError(t, err)
		lastCommit := get(t, other, "b", serializable).ModRevision
		require.Equal(t, lastCommit, resp.Header.Revision, "a grant is applied after all earlier commits")
	})
}

func TestRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m := c.Members()[1]
		lease := hold(t, m, "a")
		backup := c.Snapshot()
		before := get(t, m, "a", linearizable)

		c.ElectLeader()
		hold(t, m, "b")
		_, err := m.DeleteRange(t.Context(), &pb.DeleteRangeRequest{Key: []byte("a")})
		require.NoError(t, err)

		time.Sleep(ttl / 2)
		c.Restore(backup)
		require.Equal(t, before, get(t, m, "a", linearizable))
		require.Nil(t, get(t, m, "b", linearizable))

		resp, err := m.Range(t.Context(), &pb.RangeRequest{Key: []byte("a")})
		require.NoError(t, err)
		require.Equal(t, before.ModRevision, resp.Header.Revision)
		require.EqualValues(t, firstTerm, resp.Header.RaftTerm)

		time.Sleep(ttl - 1)
		require.EqualValues(t, 10, renew(t, m, lease).TTL, "the restore should reset the lease to its full TTL")
		pass(ttl)
		require.Nil(t, get(t, m, "a", linearizable))

		c.Restore(backup)
		require.NotNil(t, get(t, m, "a", linearizable), "a snapshot can be used again")
	})
}

// newClusterWithUser returns a cluster with authentication enabled. login authenticates as root and
// returns a request context with the new auth token.
func newClusterWithUser(t *testing.T) (c *Cluster, m *Member, login func() context.Context) {
	c = newCluster(t)
	m = c.Members()[0]
	ctx := t.Context()

	_, err := m.UserAdd(ctx, &pb.AuthUserAddRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	_, err = m.UserGrantRole(ctx, &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	_, err = m.AuthEnable(ctx, &pb.AuthEnableRequest{})
	require.NoError(t, err)

	return c, m, func() context.Context {
		granted, err := m.Authenticate(ctx, &pb.AuthenticateRequest{Name: "root", Password: "secret"})
		require.NoError(t, err)
		return WithToken(ctx, granted.Token)
	}
}

func TestAuthTokensExpire(t *testing.T) {
	c, m, login := newClusterWithUser(t)
	put := func(ctx context.Context) error {
		_, err := m.Put(ctx, &pb.PutRequest{Key: []byte("a")})
		return err
	}

	first := login()
	require.NoError(t, put(first))
	c.ExpireTokens()
	require.Equal(t, rpctypes.ErrGRPCInvalidAuthToken, put(first))

	second := login()
	_, err := m.UserChangePassword(second, &pb.AuthUserChangePasswordRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	require.Equal(t, rpctypes.ErrGRPCInvalidAuthToken, put(second))
	require.NoError(t, put(login()))
}

// A restored cluster rejects auth tokens that predate the backup, and never responds to requests
// with later ones.
func TestRestore_AuthTokens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, m, login := newClusterWithUser(t)
		read := func(ctx context.Context) error {
			_, err := m.Txn(ctx, &pb.TxnRequest{})
			return err
		}

		older := login()
		backup := c.Snapshot()
		later := login()
		c.Restore(backup)
		require.Equal(t, rpctypes.ErrGRPCInvalidAuthToken, read(older))

		for range 2 {
			sender, cancel := context.WithTimeout(later, time.Hour)
			defer cancel()

			began := time.Now()
			require.Error(t, read(WithSender(later, sender)))
			require.Equal(t, time.Hour, time.Since(began))

			require.NoError(t, read(login()))
		}
	})
}
