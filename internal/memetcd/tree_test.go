package memetcd

import (
	"bytes"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// randomKey returns a short key from a small alphabet, so that keys often collide and share
// prefixes.
func randomKey(r *rand.Rand) []byte {
	const alphabet = "\x00ab\xff"
	key := make([]byte, 1+r.IntN(4))
	for i := range key {
		key[i] = alphabet[r.IntN(len(alphabet))]
	}
	return key
}

// randomSpan returns a single key, an open range, a prefix, or a range that may be inverted.
func randomSpan(r *rand.Rand) span {
	key := randomKey(r)
	prefixEnd := bytes.Clone(key)
	prefixEnd[len(key)-1]++

	ends := [][]byte{nil, {0}, prefixEnd, randomKey(r)}
	return span{key, ends[r.IntN(len(ends))]}
}

// isBalanced reports whether every node has the right size and subtrees of similar weight.
func isBalanced(t *tree) bool {
	if t == nil {
		return true
	}

	left, right := t.left.weight(), t.right.weight()
	sizeMatches := t.weight() == left+right
	similar := left <= 3*right && right <= 3*left
	return sizeMatches && similar && isBalanced(t.left) && isBalanced(t.right)
}

func TestTree_MatchesMap(t *testing.T) {
	const steps = 800
	type version struct {
		tree  *tree
		model map[string]*mvccpb.KeyValue
	}

	for seed := range uint64(5) {
		r := rand.New(rand.NewPCG(seed, 0))
		now := version{model: map[string]*mvccpb.KeyValue{}}
		var past []version

		for step := range steps {
			key := randomKey(r)
			if r.IntN(steps) > step { // the tree grows at first, and then shrinks
				kv := &mvccpb.KeyValue{Key: key, Version: int64(step)}
				now.tree = now.tree.with(kv)
				now.model[string(key)] = kv
			} else {
				now.tree = now.tree.without(key)
				delete(now.model, string(key))
			}
			require.True(t, isBalanced(now.tree), "seed %d, step %d", seed, step)
			past = append(past, version{now.tree, maps.Clone(now.model)})

			// Updates must not affect earlier versions, because snapshots share their nodes.
			for _, v := range []version{now, past[r.IntN(len(past))]} {
				s := randomSpan(r)
				var want []*mvccpb.KeyValue
				for _, key := range sortedKeys(v.model) {
					if s.has([]byte(key)) {
						want = append(want, v.model[key])
					}
				}

				where := fmt.Sprintf("seed %d, step %d, span %q", seed, step, s)
				got := slices.Collect(v.tree.in(s))
				require.True(t, slices.Equal(want, got), where)
				require.Equal(t, len(want), v.tree.count(s), where)
				require.Same(t, v.model[string(s.key)], v.tree.get(s.key), where)
				require.Equal(t, len(v.model), v.tree.len(), where)
			}
		}
	}
}

// Reads must not visit keys that they don't return. The test removes the key-value pair from every
// node that is off the search paths, so a scan panics.
func TestReads_VisitFewKeys(t *testing.T) {
	c := newCluster(t)
	m := c.Leader()
	key := func(i int) []byte { return fmt.Appendf(nil, "%04d", i) }
	for i := range 1000 {
		_, err := m.Put(t.Context(), &pb.PutRequest{Key: key(i)})
		require.NoError(t, err)
	}

	// A search for a bound continues to the key before it, and a limited read looks one key ahead.
	needed := []int{499, 500, 501, 502, 899, 900}
	var erase func(node *tree) (onPath bool)
	erase = func(node *tree) bool {
		if node == nil {
			return false
		}

		left, right := erase(node.left), erase(node.right)
		onPath := left || right ||
			slices.ContainsFunc(needed, func(i int) bool { return bytes.Equal(node.kv.Key, key(i)) })
		if !onPath {
			node.kv = nil
		}
		return onPath
	}
	erase(c.store.keys)

	for name, test := range map[string]struct {
		read        *pb.RangeRequest
		count, keys int
	}{
		"short range":   {&pb.RangeRequest{RangeEnd: key(502)}, 2, 2},
		"page":          {&pb.RangeRequest{RangeEnd: key(900), Limit: 2}, 400, 2},
		"count":         {&pb.RangeRequest{RangeEnd: key(900), CountOnly: true}, 400, 0},
		"past revision": {&pb.RangeRequest{RangeEnd: key(502), Revision: 900}, 2, 2},
	} {
		test.read.Key = key(500)
		resp, err := m.Range(t.Context(), test.read)
		require.NoError(t, err, name)
		require.EqualValues(t, test.count, resp.Count, name)
		require.Len(t, resp.Kvs, test.keys, name)
	}

	empty := &pb.Compare{Key: key(500), RangeEnd: key(900), Target: pb.Compare_CREATE}
	resp, err := m.Txn(t.Context(), &pb.TxnRequest{Compare: []*pb.Compare{empty}})
	require.NoError(t, err)
	require.False(t, resp.Succeeded)
}
