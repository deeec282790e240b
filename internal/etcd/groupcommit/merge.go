package groupcommit

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// In a long streak of large groups without contention, the else branches never execute. They still
// cost etcd and the client CPU time, and so does the nesting. The Committer then merges operations:
// it sends their comparisons and success branches as one nested transaction with no else branch.
//
// Merging is safe because etcd evaluates all of a group's comparisons first in any case. If they
// all succeed, a merged transaction has the same effect as its operations. If one fails, the merged
// transaction has no effect. Its operations are then resent unmerged, which costs their callers one
// more round trip, and the streak starts again from zero.

const (
	// largeGroup is how many mergeable operations a group needs in order to count toward
	// longStreak, and to have its operations merged.
	largeGroup = 32

	// longStreak is how many mergeable operations must have succeeded in a row, in large groups,
	// before any are merged. The count returns to zero when any comparison fails, or when all lanes
	// are free.
	longStreak = 1000

	// maxMerged is the maximum number of comparisons, and of writes, in a merged transaction. At
	// most this many operations therefore share one. If one comparison fails, all of those
	// operations are delayed, and larger transactions are hardly any faster.
	maxMerged = 40

	// noMerging is the merge limit that gives each operation its own nested transaction.
	noMerging = 0
)

type eagerKey struct{}

// MergeEagerly returns a context that makes [New] return a Committer with one lane that merges
// every group. It lets a simulation with a few callers test merging. The groups must stay small.
func MergeEagerly(ctx context.Context) context.Context {
	return context.WithValue(ctx, eagerKey{}, true)
}

// mergeLimit returns the size limit for the merged transactions of a group with the given number of
// mergeable operations, or noMerging if they shouldn't be merged.
func (c *Committer) mergeLimit(mergeable int) int {
	if c.eager {
		return maxMerged // only in tests; see MergeEagerly
	}
	if mergeable < largeGroup || c.successStreak.Load() < longStreak {
		return noMerging
	}

	// etcd's limit on operations applies to the number of parts plus the size of each part; see
	// MaxOps. Merging lowers the number of parts, and a merged part may use only the room that this
	// frees. Its size is therefore also capped at the number of mergeable operations.
	return min(mergeable, maxMerged)
}

// A Reads function builds the else branch of a transaction. The branch may only read keys that the
// transaction compares, so that it needs no other permissions. The function may be called from
// another goroutine, even after the caller has given up.
type Reads = func() []*pb.RequestOp

// withElseBranch gives t the else branch that the reads function builds. It leaves t unchanged if
// that function is nil or t already has an else branch.
func withElseBranch(t *pb.TxnRequest, reads Reads) *pb.TxnRequest {
	if reads != nil && t.Failure == nil {
		t.Failure = reads()
	}
	return t
}

// mergeable reports whether the operation may share a nested transaction with others.
func (p *pendingTxn) mergeable() bool { return p.reads != nil }

func countMergeable(group []*pendingTxn) (n int) {
	for _, p := range group {
		if p.mergeable() {
			n++
		}
	}
	return n
}

// A part is a set of operations that share one of a group's nested transactions.
type part []*pendingTxn

// partition divides a group into parts. It merges operations into parts of up to mergeLimit in
// size. If that limit is noMerging, each operation is a separate part.
func partition(group []*pendingTxn, mergeLimit int) []part {
	var parts []part
	var mergeable []*pendingTxn
	for i, p := range group {
		if mergeLimit != noMerging && p.mergeable() {
			mergeable = append(mergeable, p)
		} else {
			parts = append(parts, group[i:i+1])
		}
	}

	for len(mergeable) > 0 {
		// A part takes one operation of any size, and then as many more as fit.
		n := 1
		size := mergeable[0].size()
		for n < len(mergeable) && size+mergeable[n].size() <= mergeLimit {
			size += mergeable[n].size()
			n++
		}
		parts = append(parts, mergeable[:n])
		mergeable = mergeable[n:]
	}
	return parts
}

// size returns how much of etcd's limit on operations p uses in a merged transaction.
func (p *pendingTxn) size() int { return max(len(p.txn.Compare), len(p.txn.Success)) }

// txn returns the part's transaction. The transaction has no else branch if the part merges several
// operations.
func (ops part) txn() *pb.TxnRequest {
	if len(ops) == 1 {
		return withElseBranch(ops[0].txn, ops[0].reads)
	}

	t := &pb.TxnRequest{
		Compare: make([]*pb.Compare, 0, maxMerged),
		Success: make([]*pb.RequestOp, 0, len(ops)),
	}
	for _, p := range ops {
		t.Compare = append(t.Compare, p.txn.Compare...)
		t.Success = append(t.Success, p.txn.Success...)
	}
	return t
}

// nest returns the transaction for a whole group.
func nest(parts []part) *pb.TxnRequest {
	t := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(parts))}
	for i, ops := range parts {
		t.Success[i] = &pb.RequestOp{Request: &pb.RequestOp_RequestTxn{RequestTxn: ops.txn()}}
	}
	return t
}
