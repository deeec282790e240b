package command

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// An uncontended run costs the cluster four Raft proposals: it grants a lease, acquires the lock,
// releases it and revokes the lease.
func TestCosts_Proposals(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 3}).Endpoints() // other tests write to the shared cluster
	etcd := etcdtest.Connect(t, endpoints)
	raftIndex := func() (index uint64) {
		for _, endpoint := range endpoints { // a follower's index may lag behind the leader's
			status, err := etcd.Status(t.Context(), endpoint)
			require.NoError(t, err)
			index = max(index, status.RaftIndex)
		}
		return index
	}

	// On a busy machine the client may resend a request, and a new cluster makes proposals of its
	// own. Both only add to the count, so one run within the limit is enough.
	const limit, attempts = 4, 50
	var counts []uint64
	for range attempts {
		before := raftIndex()
		p := start(t, endpoints, "run", "-try", "name", "--", "true")
		require.Zero(t, p.status(t))
		count := raftIndex() - before

		require.NotZero(t, count, "the Raft index doesn't reflect the run")
		if count <= limit {
			return
		}
		counts = append(counts, count)
	}
	t.Fatalf("every run needed more than %d Raft proposals: %v", limit, counts)
}
