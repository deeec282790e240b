package guarantees

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

func TestOneHolder(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	var holding sync.Mutex
	var last int64 // the highest token so far; guarded by holding
	work := func(_ context.Context, token int64) error {
		if !assert.True(t, holding.TryLock(), "two holders") {
			return nil
		}
		defer holding.Unlock()

		assert.Greater(t, token, last)
		last = token
		return nil
	}

	var running sync.WaitGroup
	for range 4 {
		c := newClient(t, machines, 5, 15)
		for range 2 {
			running.Go(func() {
				for range 25 {
					assert.NoError(t, c.Do(t.Context(), name, "value", work))
				}
			})
		}
	}
	running.Wait()
}

// A partitioned holder learns that it has lost the lock at least 200 ms before the next holder
// acquires it.
func TestHolderPartitioned(t *testing.T) {
	t.Parallel()
	const ttl = 2 * time.Second
	const trials = 3
	const minLead = 200 * time.Millisecond
	for kind, partition := range etcdtest.Partitions {
		for trial := range trials {
			t.Run(fmt.Sprint(kind, trial), func(t *testing.T) {
				t.Parallel()
				network := etcdtest.NewNetwork(t, machines)
				name := etcdtest.NewName()
				holder := newClient(t, network.Endpoints(), 5, 2)
				next := newClient(t, machines, 5, 15)
				defer network.Heal()

				held := mustLock(t, holder, name)
				loss := etcdtest.FollowLoss(held.Done, held.Remaining)
				turn := startWait(t, next, name)
				late := etcdtest.Lateness()

				// Start the partition at a different point between two keepalives in each trial.
				time.Sleep(ttl / 3 * time.Duration(trial) / trials)
				partition(network, ttl)

				r := etcdtest.Receive(t, turn)
				acquired := time.Now()
				require.False(t, held.Held())
				require.Greater(t, r.Token, held.Token)

				reported := etcdtest.Receive(t, loss)
				heldLead := acquired.Sub(reported.Deadline)
				doneLead := acquired.Sub(reported.Told)
				t.Logf("Held was false %v before the next acquisition, and Done was closed %v before it",
					heldLead, doneLead)
				require.Greater(t, heldLead, minLead)
				require.Greater(t, doneLead, minLead-late())
				require.ErrorIs(t, held.Unlock(), locker.ErrLost)
			})
		}
	}
}
