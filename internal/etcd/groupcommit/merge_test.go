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
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// unmerged is how many queued operations are sent before the first merged one: enough for a long
// streak, rounded up to full groups in every lane.
const unmerged = (longStreak + MinLanes*MaxOps - 1) / (MinLanes * MaxOps) * (MinLanes * MaxOps)

// mergeable returns a Committer whose calls pass their else branches as Reads.
func mergeable(t *testing.T, etcd *fakeKV) *committer {
	c := newCommitter(t, etcd)
	c.lazy = true
	return c
}

// hold makes the comparison for the nth key of callMany fail.
func (c *committer) hold(t *testing.T, n int) (key string) {
	key = fmt.Sprintf("key%03d", n)
	_, err := c.etcd.member.Txn(t.Context(), putIfAbsent(key, "of another client"))
	require.NoError(t, err)
	return key
}

func (c *committer) requireHeld(t *testing.T, key string) {
	t.Helper()
	o := c.outcomes[key]
	require.NoError(t, o.Err)
	require.False(t, o.Value.Succeeded)
	require.Equal(t, "of another client", string(o.Value.Responses[0].GetResponseRange().Kvs[0].Value))
}

// turn returns when the nth queued operation completes if no group takes an extra round trip.
func turn(n int) time.Duration { return time.Duration(2+n/(MinLanes*MaxOps)) * work }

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
		const n = unmerged + MinLanes*MaxOps + 50
		held := c.hold(t, n)
		keys := c.callMany(unmerged + 8*MaxOps)
		c.callers.Wait()
		c.requireHeld(t, held)
		c.requirePut(t, slices.Delete(slices.Clone(keys), n, n+1)...)
		require.Equal(t, turn(n)+work, c.outcomes[held].took)

		delayed := 0
		for i := unmerged; i < unmerged+2*MinLanes*MaxOps; i++ {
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
			c.call(within(time.Second), fmt.Sprint("distant", i), "v")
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
			c.call(within(time.Second), "first lane", "v")
			c.call(within(time.Second), "second lane", "v")
		},
		"when a transaction that was sent alone fails": func(t *testing.T, c *committer) {
			time.Sleep(turn(unmerged) - work - work/2)
			c.CommitAlone(within(time.Second), putIfAbsent("key000", "v"))
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := mergeable(t, &fakeKV{})
				c.callMany(unmerged + MinLanes*MaxOps)
				end(t, c)
				for i := range MaxOps {
					c.call(within(time.Second), fmt.Sprint("later", i), "v")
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
		c.call(within(time.Second), "handoff", "v")
		c.lazy = true
		for i := range largeGroup - 1 {
			c.call(within(time.Second), fmt.Sprint("small", i), "v")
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
		c := mergeable(t, &fakeKV{dropResponse: MinLanes + unmerged/MaxOps + 1})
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
		c.requirePut(t, slices.DeleteFunc(keys, func(key string) bool { return key == denied })...)
	})
}

// Whatever the mix of operations, each is sent once, and a full group stays within etcd's limit.
func TestPartition_FitsEtcdsLimit(t *testing.T) {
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
				p.txn.Compare = slices.Repeat(p.txn.Compare, least+random.IntN(4-least))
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
				require.LessOrEqual(t, len(req.Success)+max(len(nested.Compare), len(nested.Success)), 128, "%d mergeable operations", n)
			}
		}
	}
}

// takeReads moves t's else branch into a Reads.
func takeReads(t *pb.TxnRequest) Reads {
	reads := t.Failure
	t.Failure = nil
	return func() []*pb.RequestOp { return reads }
}
