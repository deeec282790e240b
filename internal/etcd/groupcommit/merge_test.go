package groupcommit

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	// perRound is how many operations are in flight when every lane has a full group.
	perRound = MinLanes * MaxOps

	// unmerged is how many queued operations are sent before the first merged one: enough for a
	// long streak, rounded up to full groups in every lane.
	unmerged = (longStreak + perRound - 1) / perRound * perRound
)

// mergeable returns a Committer whose calls pass their else branches as Reads.
func mergeable(t *testing.T, etcd *fakeKV) *committer {
	c := newCommitter(t, etcd)
	c.lazy = true
	return c
}

// turn returns when the nth queued operation completes if no group takes an extra round trip.
// Apart from the rounds ahead of it, it waits for the operations of occupy and for its own round.
func turn(n int) time.Duration { return time.Duration(2+n/perRound) * work }

func TestMerge_BeginsAfterALongRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := mergeable(t, &fakeKV{})
		keys := c.callMany(unmerged + 4*MaxOps)
		c.callers.Wait()

		c.requirePut(t, keys...)
		require.Subset(t, c.etcd.merged, keys[unmerged:])
		require.LessOrEqual(t, len(c.etcd.merged), len(keys)-longStreak)
		for i, key := range keys {
			require.Equal(t, turn(i), c.outcomes[key].took)
		}
	})
}

func TestMerge_FailedComparisonCostsOneRoundTripAndEndsTheRun(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := mergeable(t, &fakeKV{})
		const n = unmerged + perRound + 50
		held := c.hold(t, n)

		keys := c.callMany(unmerged + 8*MaxOps)
		c.callers.Wait()

		c.requireHeld(t, held)
		others := slices.Delete(slices.Clone(keys), n, n+1)
		c.requirePut(t, others...)
		require.Equal(t, turn(n)+work, c.outcomes[held].took)

		delayed := 0
		for i := unmerged; i < unmerged+2*perRound; i++ {
			if c.outcomes[keys[i]].took > turn(i) {
				delayed++
			}
			require.False(t, c.outcomes[keys[i]].Pending)
		}
		require.Equal(t, maxMerged, delayed)
		require.NotContains(t, c.etcd.merged, keys[len(keys)-1])

		_, operations := c.Stats()
		require.EqualValues(t, MinLanes+len(keys), operations)
	})
}

func TestMerge_NeverUnderContention(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := mergeable(t, &fakeKV{})
		var held []string
		for n := 0; n < 3*unmerged; n += longStreak / 2 {
			held = append(held, c.hold(t, n))
		}

		c.callMany(3 * unmerged)
		c.callers.Wait()

		require.Empty(t, c.etcd.merged)
		for _, key := range held {
			c.requireHeld(t, key)
		}
	})
}

// On a slow network, many groups leave before the first response shows any contention.
func TestMerge_CountsOnlyOperationsThatHaveSucceeded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := mergeable(t, &fakeKV{})
		c.callers.Wait()
		c.conn = newConn(t, c.etcd, time.Second, time.Second)
		require.Greater(t, c.Lanes()*MaxOps, 2*longStreak)

		for i := range c.Lanes() {
			c.call(etcdtest.Within(time.Second), fmt.Sprint("distant", i), "v")
		}
		keys := c.callMany(2 * longStreak)
		c.callers.Wait()

		c.requirePut(t, keys...)
		require.Empty(t, c.etcd.merged)
	})
}

func TestMerge_RunEnds(t *testing.T) {
	for name, end := range map[string]func(*testing.T, *committer){
		"when all lanes are free": func(t *testing.T, c *committer) {
			c.callers.Wait()
			synctest.Wait()
			c.call(etcdtest.Within(time.Second), "first lane", "v")
			c.call(etcdtest.Within(time.Second), "second lane", "v")
		},
		"when a transaction that was sent alone fails": func(t *testing.T, c *committer) {
			time.Sleep(turn(unmerged) - work - work/2)
			c.CommitAlone(etcdtest.Within(time.Second), putIfAbsent("key000", "v"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := mergeable(t, &fakeKV{})
				c.callMany(unmerged + perRound)

				end(t, c)
				for i := range MaxOps {
					c.call(etcdtest.Within(time.Second), fmt.Sprint("later", i), "v")
				}
				c.callers.Wait()

				require.NotEmpty(t, c.etcd.merged)
				require.NotContains(t, c.etcd.merged, "later0")
			})
		})
	}
}

func TestMerge_SkipsSmallGroupsAndOtherTransactions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := mergeable(t, &fakeKV{})
		keys := c.callMany(unmerged + MaxOps - 1)

		c.lazy = false
		c.call(etcdtest.Within(time.Second), "handoff", "v")
		c.lazy = true

		for i := range largeGroup - 1 {
			c.call(etcdtest.Within(time.Second), fmt.Sprint("small", i), "v")
		}
		c.callers.Wait()

		c.requirePut(t, "handoff", "small0")
		require.Contains(t, c.etcd.merged, keys[len(keys)-1])
		require.NotContains(t, c.etcd.merged, "handoff")
		require.NotContains(t, c.etcd.merged, "small0")
	})
}

// The retry finds the keys that the first attempt put, and their callers must be told why.
func TestMerge_ReportsPendingAfterALostResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const firstMerged = MinLanes + unmerged/MaxOps + 1 // counts transactions
		c := mergeable(t, &fakeKV{dropResponse: firstMerged})

		keys := c.callMany(unmerged + MaxOps)[unmerged:]
		c.callers.Wait()

		require.Subset(t, c.etcd.merged, keys)
		for _, key := range keys {
			o := c.outcomes[key]
			require.NoError(t, o.Err)
			require.True(t, o.Pending)
			require.Equal(t, key, string(o.Value.Responses[0].GetResponseRange().Kvs[0].Key))
		}
	})
}

func TestMerge_ErrorReachesOnlyItsCaller(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		denied := fmt.Sprint("key", unmerged+7)
		c := mergeable(t, &fakeKV{reject: func(_ context.Context, _ int, keys []string) error {
			if slices.Contains(keys, denied) {
				return rpctypes.ErrGRPCPermissionDenied
			}
			return nil
		}})

		keys := c.callMany(unmerged + MaxOps)
		c.callers.Wait()

		require.Contains(t, c.etcd.merged, denied)
		require.ErrorIs(t, c.outcomes[denied].Err, rpctypes.ErrPermissionDenied)
		others := slices.DeleteFunc(keys, func(key string) bool { return key == denied })
		c.requirePut(t, others...)
	})
}

// Whatever the mix of operations, each is sent once, and a full group stays within etcd's limit.
func TestPartition_FitsEtcdsLimit(t *testing.T) {
	const maxTxnOps = 128 // etcd's default
	random := rand.New(rand.NewPCG(1, 2))
	var busy Committer
	busy.successStreak.Store(longStreak)

	for n := range MaxOps + 1 {
		for least := 1; least <= 3; least++ {
			var group []*pendingTxn
			var keys []string
			for i := range MaxOps {
				keys = append(keys, fmt.Sprint(i))
				p := &pendingTxn{txn: putIfAbsent(keys[i], "v")}
				comparisons := least + random.IntN(4-least) // at most 3
				p.txn.Compare = slices.Repeat(p.txn.Compare, comparisons)
				if i < n {
					p.reads = takeReads(p.txn)
				}
				group = append(group, p)
			}
			random.Shuffle(MaxOps, func(i, j int) { group[i], group[j] = group[j], group[i] })

			req := nest(partition(group, busy.mergeLimit(n)))

			require.Equal(t, slices.Sorted(slices.Values(keys)), slices.Sorted(slices.Values(putKeys(req))))
			for _, op := range req.Success {
				nested := op.GetRequestTxn()
				ops := len(req.Success) + max(len(nested.Compare), len(nested.Success))
				require.LessOrEqual(t, ops, maxTxnOps, "%d mergeable operations", n)
			}
		}
	}
}
