package protocol

import (
	"slices"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// This file has the harness's matchers for transactions.

// A matcher selects transactions, usually for a test to hold them back.
type matcher func(*pb.TxnRequest) bool

// anyTxn matches every transaction.
func anyTxn(*pb.TxnRequest) bool { return true }

// writes reports whether t contains a put or a deletion.
func writes(t *pb.TxnRequest) bool {
	return anyOp(t, func(op *pb.RequestOp) bool {
		return op.GetRequestRange() == nil && op.GetRequestTxn() == nil
	})
}

// readOnly matches the transactions that contain neither a put nor a deletion.
func readOnly(t *pb.TxnRequest) bool { return !writes(t) }

// reads returns a matcher for read-only transactions that read key, or a range that starts at key.
func reads(key string) matcher {
	return func(t *pb.TxnRequest) bool {
		return !writes(t) && anyOp(t, func(op *pb.RequestOp) bool {
			return string(op.GetRequestRange().GetKey()) == key
		})
	}
}

// readsFirst returns a matcher for transactions whose first operation reads key, or a range that
// starts at key.
func readsFirst(key string) matcher {
	return func(t *pb.TxnRequest) bool {
		return string(t.Success[0].GetRequestRange().GetKey()) == key
	}
}

// puts returns a matcher for transactions that may put a key beginning with prefix.
func puts(prefix string) matcher {
	return func(t *pb.TxnRequest) bool {
		return anyOp(t, func(op *pb.RequestOp) bool {
			return strings.HasPrefix(string(op.GetRequestPut().GetKey()), prefix)
		})
	}
}

// deletes returns a matcher for transactions that may delete a key beginning with prefix.
func deletes(prefix string) matcher {
	return func(t *pb.TxnRequest) bool {
		return anyOp(t, func(op *pb.RequestOp) bool {
			return strings.HasPrefix(string(op.GetRequestDeleteRange().GetKey()), prefix)
		})
	}
}

// anyOp reports whether an operation in either branch of t matches, at any depth.
func anyOp(t *pb.TxnRequest, matches func(*pb.RequestOp) bool) bool {
	return slices.ContainsFunc(slices.Concat(t.Success, t.Failure), func(op *pb.RequestOp) bool {
		if matches(op) {
			return true
		}

		// A group commit nests its transactions.
		nested := op.GetRequestTxn()
		return nested != nil && anyOp(nested, matches)
	})
}
