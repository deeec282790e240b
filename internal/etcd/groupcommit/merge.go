package groupcommit

import (
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// In a long run of large groups without contention, the else branches never execute, but they and
// the nesting still cost etcd and the client CPU time. The Committer then merges operations: it
// sends their comparisons and success branches as one transaction with no else branch. etcd
// evaluates all of a group's comparisons first in any case, so a merged transaction either has the
// same effect as its operations, or has none and they are sent again.

const (
	// largeGroup is how many mergeable operations a group needs to be part of a run.
	largeGroup = 32

	// longRun is how many mergeable operations must have succeeded in a run before any are merged.
	// The run ends when any comparison fails, or when all lanes are free.
	longRun = 1000

	// maxMerged is the most comparisons in a merged transaction. If one of them fails, the other
	// operations are delayed too, and larger transactions are hardly any faster.
	maxMerged = 40
)

// Reads builds the else branch of a transaction, which may only read keys that the transaction
// compares, so that it needs no other permissions. Reads may be called from another goroutine, even
// after the caller has given up.
type Reads = func() []*pb.RequestOp

// complete adds the else branch from reads, if any, to t.
func complete(t *pb.TxnRequest, reads Reads) *pb.TxnRequest {
	if reads != nil && t.Failure == nil {
		t.Failure = reads()
	}
	return t
}

func countMergeable(group []*pendingTxn) (n int) {
	for _, p := range group {
		if p.reads != nil {
			n++
		}
	}
	return n
}

// A part is the operations that share one of a group's nested transactions.
type part []*pendingTxn

// partition divides a group into parts. If merge is false, each operation is a separate part.
func partition(group []*pendingTxn, merge bool) []part {
	var parts []part
	var mergeable []*pendingTxn
	for i, p := range group {
		if merge && p.reads != nil {
			mergeable = append(mergeable, p)
		} else {
			parts = append(parts, group[i:i+1])
		}
	}
	// etcd adds a nested transaction's comparisons to the number of parts, so a part may use only
	// as much of the limit as merging frees; see MaxOps.
	most := min(len(mergeable), maxMerged)
	for len(mergeable) > 0 {
		n, size := 1, mergeable[0].size()
		for ; n < len(mergeable) && size+mergeable[n].size() <= most; n++ {
			size += mergeable[n].size()
		}
		parts, mergeable = append(parts, mergeable[:n]), mergeable[n:]
	}
	return parts
}

// size returns how much of etcd's limit on operations p uses in a merged transaction.
func (p *pendingTxn) size() int { return max(len(p.txn.Compare), len(p.txn.Success)) }

// txn returns the part's transaction, which has an else branch only if it is a single operation's.
func (ops part) txn() *pb.TxnRequest {
	if len(ops) == 1 {
		return complete(ops[0].txn, ops[0].reads)
	}
	t := &pb.TxnRequest{Compare: make([]*pb.Compare, 0, maxMerged), Success: make([]*pb.RequestOp, 0, len(ops))}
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
