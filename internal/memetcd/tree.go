package memetcd

import (
	"bytes"
	"iter"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A tree is an immutable set of key-value pairs, ordered by key. The nil *tree is empty.
//
// It is a weight-balanced binary search tree, so lookups, updates and counts take O(log n) time. An
// update returns a new tree that shares all but one path with the old one, so snapshots are free.
type tree struct {
	left  *tree
	kv    *mvccpb.KeyValue
	right *tree
	size  int // number of keys, including those in the subtrees
}

func newTree(left *tree, kv *mvccpb.KeyValue, right *tree) *tree {
	return &tree{left: left, kv: kv, right: right, size: left.len() + 1 + right.len()}
}

func (t *tree) len() int {
	if t == nil {
		return 0
	}
	return t.size
}

// get returns nil if the key is absent.
func (t *tree) get(key []byte) *mvccpb.KeyValue {
	for t != nil {
		switch order := bytes.Compare(key, t.kv.Key); {
		case order < 0:
			t = t.left
		case order > 0:
			t = t.right
		default:
			return t.kv
		}
	}
	return nil
}

// with returns a tree in which kv has been added, or has replaced the pair with the same key.
func (t *tree) with(kv *mvccpb.KeyValue) *tree {
	if t == nil {
		return newTree(nil, kv, nil)
	}

	switch order := bytes.Compare(kv.Key, t.kv.Key); {
	case order < 0:
		return balanced(t.left.with(kv), t.kv, t.right)
	case order > 0:
		return balanced(t.left, t.kv, t.right.with(kv))
	}
	return newTree(t.left, kv, t.right)
}

// without returns a tree from which the key has been removed.
func (t *tree) without(key []byte) *tree {
	if t == nil {
		return nil
	}

	switch order := bytes.Compare(key, t.kv.Key); {
	case order < 0:
		return balanced(t.left.without(key), t.kv, t.right)
	case order > 0:
		return balanced(t.left, t.kv, t.right.without(key))
	case t.right == nil:
		return t.left
	}

	// The key is at the root, and the next higher key takes its place.
	next := t.right
	for next.left != nil {
		next = next.left
	}
	return balanced(t.left, next.kv, t.right.without(next.kv.Key))
}

// A tree's weight is its size plus one. These are the only integer ratios for which one single or
// double rotation always restores the balance after an update.
const (
	maxImbalance   = 3 // a subtree weighs at most this many times as much as its sibling
	doubleRotation = 2 // needed if the inner grandchild weighs this many times as much as the outer
)

func (t *tree) weight() int { return t.len() + 1 }

// balanced is newTree for subtrees that were in balance before one of them gained or lost a key.
func balanced(left *tree, kv *mvccpb.KeyValue, right *tree) *tree {
	switch {
	case right.weight() > maxImbalance*left.weight():
		inner, outer := right.left, right.right
		if inner.weight() < doubleRotation*outer.weight() {
			return newTree(newTree(left, kv, inner), right.kv, outer)
		}
		newLeft := newTree(left, kv, inner.left)
		newRight := newTree(inner.right, right.kv, outer)
		return newTree(newLeft, inner.kv, newRight)

	case left.weight() > maxImbalance*right.weight():
		inner, outer := left.right, left.left
		if inner.weight() < doubleRotation*outer.weight() {
			return newTree(outer, left.kv, newTree(inner, kv, right))
		}
		newLeft := newTree(outer, left.kv, inner.left)
		newRight := newTree(inner.right, kv, right)
		return newTree(newLeft, inner.kv, newRight)
	}
	return newTree(left, kv, right)
}

// count returns the number of keys in a span without visiting them.
func (t *tree) count(s span) int {
	switch {
	case s.isOpen():
		return t.len() - t.rank(s.key)
	case !s.isKey():
		return max(0, t.rank(s.end)-t.rank(s.key)) // a span may end before it starts
	case t.get(s.key) != nil:
		return 1
	}
	return 0
}

// rank returns the number of keys that sort before key.
func (t *tree) rank(key []byte) int {
	switch {
	case t == nil:
		return 0
	case bytes.Compare(key, t.kv.Key) <= 0:
		return t.left.rank(key)
	}
	return t.left.len() + 1 + t.right.rank(key)
}

// in returns an iterator over the pairs in a span, in key order.
func (t *tree) in(s span) iter.Seq[*mvccpb.KeyValue] {
	return func(yield func(*mvccpb.KeyValue) bool) { t.walk(s, yield) }
}

// walk reports whether the iteration should continue with the keys after t.
func (t *tree) walk(s span, yield func(*mvccpb.KeyValue) bool) bool {
	switch {
	case t == nil:
		return true
	case bytes.Compare(t.kv.Key, s.key) < 0:
		return t.right.walk(s, yield)
	}

	if !t.left.walk(s, yield) {
		return false
	}
	if !s.has(t.kv.Key) {
		return false // past the end of the span
	}
	return yield(t.kv) && t.right.walk(s, yield)
}
