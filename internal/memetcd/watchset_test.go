package memetcd

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// The index must produce the same responses, in the same order, as offering every change to every
// watch.
func TestWatchSet_MatchesScan(t *testing.T) {
	for seed := range uint64(5) {
		r := rand.New(rand.NewPCG(seed, 0))
		s := &watchStream{member: newCluster(t).Leader(), watches: newWatchSet()}
		var model []*watch // in order of creation
		remove := func(i int) {
			s.watches.remove(model[i])
			model = slices.Delete(model, i, i+1)
		}

		for step, id := range r.Perm(200) {
			w := &watch{id: int64(id), span: randomSpan(r), compacted: r.IntN(10) == 0}
			s.watches.add(w)
			model = append(model, w)
			if r.IntN(2) == 0 {
				remove(r.IntN(len(model)))
			}

			changes := make([]change, r.IntN(5))
			for i := range changes {
				changes[i].kv = &mvccpb.KeyValue{Key: randomKey(r)}
			}

			for _, w := range model {
				if !w.compacted {
					s.reportLocked(w, changes)
				}
			}
			want := s.take()

			s.notifyLocked(changes)
			require.Equal(t, want, s.take(), "seed %d, step %d", seed, step)
		}

		for len(model) > 0 {
			remove(0)
		}
		require.Empty(t, s.watches.byID)
		require.Empty(t, s.watches.byPrefix)
	}
}

func TestWatchSet_SkipsOtherLocks(t *testing.T) {
	set := newWatchSet()
	for i := range int64(1000) {
		name := fmt.Sprintf("orders/%03d", i)
		set.add(&watch{id: 2 * i, span: span{key: []byte(name)}})
		set.add(&watch{id: 2*i + 1, span: span{[]byte(name + "/.waiting/"), []byte(name + "/.waiting0")}})
	}

	require.Len(t, slices.Collect(set.candidates([]byte("orders/007"))), 1)
	require.Len(t, slices.Collect(set.candidates([]byte("orders/007/.waiting/1"))), 2)
}
