package trust

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

func TestObserve_RejectsADeposedLeader(t *testing.T) {
	checker := newChecker(t)
	for _, c := range []struct {
		term uint64
		want error
	}{
		{3, nil},
		{3, nil},
		{2, failure.ErrStaleLeader},
		{5, nil},
		{3, failure.ErrStaleLeader},
		{5, nil},
	} {
		require.Equal(t, c.want, checker.Observe(&pb.ResponseHeader{RaftTerm: c.term}))
	}
	require.Equal(t, failure.ErrStaleLeader, checker.Observe(nil))
}

func TestObserveQuorum_LowersTheTermOnlyAfterARestore(t *testing.T) {
	for _, c := range []struct {
		name                            string
		before, current, response, want uint64
	}{
		{"new leader", 5, 5, 6, 6},
		{"restored cluster", 5, 5, 2, 2},
		{"late response", 5, 6, 5, 6},
		{"late response from a restored cluster", 5, 3, 2, 3},
	} {
		t.Run(c.name, func(t *testing.T) {
			checker := Checker{history: history{term: c.current}}
			sent := Moment{checker: &checker, term: c.before}

			require.NoError(t, checker.ObserveQuorum(sent, &pb.ResponseHeader{RaftTerm: c.response}))
			require.Equal(t, c.want, checker.history.term)
		})
	}
}

// send begins a request that goes through Raft. The returned function responds with a revision.
func (c *testChecker) send(t *testing.T) (respond func(revision int64)) {
	sent := c.Now()
	return func(revision int64) {
		require.NoError(t, c.ObserveQuorum(sent, &pb.ResponseHeader{Revision: revision}))
	}
}

func TestObserveQuorum_AcceptsResponsesOutOfOrder(t *testing.T) {
	c := newChecker(t)
	first, second := c.send(t), c.send(t)
	second(101)
	first(100)
	require.Empty(t, c.lost)

	third, fourth := c.send(t), c.send(t)
	c.send(t)(50)
	require.Len(t, c.lost, 1)

	third(51)   // shows the same rollback
	fourth(102) // was committed before the rollback
	c.send(t)(52)
	require.Len(t, c.lost, 1)
}

func TestMoment_CommittedCountsUntilARollback(t *testing.T) {
	c := newChecker(t)
	m := c.Now()
	m.Committed(100)
	m.Committed(90)
	c.send(t)(99)
	require.Len(t, c.lost, 1)

	m.Committed(200)
	c.send(t)(99)
	require.Len(t, c.lost, 1)
}

// A client may renew thousands of leases. Even if every response is stale, it sends only one check,
// and sends another only after the first has timed out.
func TestCheckHistory_OneRequestAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newChecker(t)
		c.Now().Committed(100)

		for n := range 3 {
			for range 10 {
				c.Now().CheckHistory(&pb.ResponseHeader{Revision: 100})
				c.Now().CheckHistory(&pb.ResponseHeader{Revision: 99})
				synctest.Wait()
				require.EqualValues(t, n+1, c.commits.Load())
			}

			synctest.Sleep(historyCheckTimeout)
		}
	})
}
