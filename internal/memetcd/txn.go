package memetcd

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// A txn applies one transaction to a store. All its writes have the same revision.
type txn struct {
	store  *store
	leases map[int64]*lease
	rules  rules

	succeeded map[*pb.TxnRequest]bool // outcome of the comparisons, including nested ones
	changes   []change
}

// do applies a valid request. Like etcd, it first evaluates all comparisons, then checks the
// selected operations, and only then applies them. If it returns an error, the store is unchanged.
func (t *txn) do(r *pb.TxnRequest) (*pb.TxnResponse, error) {
	t.succeeded = map[*pb.TxnRequest]bool{}
	t.compareAll(r)
	if err := t.check(r); err != nil {
		return nil, err
	}

	resp := t.run(r)
	t.setPrevious()
	resp.Header.Revision = t.revision()

	t.store.history = append(t.store.history, t.changes...)
	t.store.revision = resp.Header.Revision
	return resp, nil
}

// revision returns the store's revision after the writes so far.
func (t *txn) revision() int64 {
	if len(t.changes) > 0 {
		return t.store.revision + 1
	}
	return t.store.revision
}

// header returns the header for the response to one operation.
func (t *txn) header() *pb.ResponseHeader { return &pb.ResponseHeader{Revision: t.revision()} }

// compareAll evaluates the comparisons of a transaction and of the nested ones that it selects.
func (t *txn) compareAll(r *pb.TxnRequest) {
	fails := func(c *pb.Compare) bool { return !t.holds(c) }
	t.succeeded[r] = !slices.ContainsFunc(r.Compare, fails)

	for _, op := range t.branch(r) {
		if nested := op.GetRequestTxn(); nested != nil {
			t.compareAll(nested)
		}
	}
}

func (t *txn) branch(r *pb.TxnRequest) []*pb.RequestOp {
	if t.succeeded[r] {
		return r.Success
	}
	return r.Failure
}

// holds evaluates a comparison, which every key in its range must satisfy. An absent key has a
// revision, version and lease of 0, and fails any comparison of its value.
func (t *txn) holds(c *pb.Compare) bool {
	empty := true
	for kv := range t.store.keys.in(span{c.Key, c.RangeEnd}) {
		if !compare(c, kv) {
			return false
		}
		empty = false
	}

	if empty {
		return c.Target != pb.Compare_VALUE && compare(c, &mvccpb.KeyValue{})
	}
	return true
}

func compare(c *pb.Compare, kv *mvccpb.KeyValue) bool {
	var order int
	switch c.Target {
	case pb.Compare_VERSION:
		order = cmp.Compare(kv.Version, c.GetVersion())
	case pb.Compare_CREATE:
		order = cmp.Compare(kv.CreateRevision, c.GetCreateRevision())
	case pb.Compare_MOD:
		order = cmp.Compare(kv.ModRevision, c.GetModRevision())
	case pb.Compare_VALUE:
		order = bytes.Compare(kv.Value, c.GetValue())
	case pb.Compare_LEASE:
		order = cmp.Compare(kv.Lease, c.GetLease())
	}

	switch c.Result {
	case pb.Compare_EQUAL:
		return order == 0
	case pb.Compare_NOT_EQUAL:
		return order != 0
	case pb.Compare_GREATER:
		return order > 0
	default:
		return order < 0
	}
}

// check returns the error for the first operation that cannot be applied.
func (t *txn) check(r *pb.TxnRequest) error {
	for _, op := range t.branch(r) {
		var err error
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestTxn:
			err = t.check(op.RequestTxn)
		case *pb.RequestOp_RequestRange:
			err = t.checkRange(op.RequestRange)
		case *pb.RequestOp_RequestPut:
			err = t.checkPut(op.RequestPut)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (t *txn) checkRange(r *pb.RangeRequest) error {
	switch {
	case r.Revision > t.store.revision:
		return rpctypes.ErrGRPCFutureRev
	case r.Revision != 0 && r.Revision < t.store.compacted:
		return rpctypes.ErrGRPCCompacted
	}
	return nil
}

func (t *txn) checkPut(p *pb.PutRequest) error {
	switch {
	case p.Lease != 0 && t.leases[p.Lease] == nil:
		return rpctypes.ErrGRPCLeaseNotFound
	case (p.IgnoreValue || p.IgnoreLease) && t.store.keys.get(p.Key) == nil:
		return rpctypes.ErrGRPCKeyNotFound
	}
	return nil
}

func (t *txn) run(r *pb.TxnRequest) *pb.TxnResponse {
	resp := &pb.TxnResponse{Header: &pb.ResponseHeader{}, Succeeded: t.succeeded[r]}
	for _, op := range t.branch(r) {
		result := &pb.ResponseOp{}
		switch op := op.Request.(type) {
		case *pb.RequestOp_RequestTxn:
			result.Response = &pb.ResponseOp_ResponseTxn{ResponseTxn: t.run(op.RequestTxn)}
		case *pb.RequestOp_RequestRange:
			result.Response = &pb.ResponseOp_ResponseRange{ResponseRange: t.get(op.RequestRange)}
		case *pb.RequestOp_RequestPut:
			result.Response = &pb.ResponseOp_ResponsePut{ResponsePut: t.put(op.RequestPut)}
		case *pb.RequestOp_RequestDeleteRange:
			result.Response = &pb.ResponseOp_ResponseDeleteRange{ResponseDeleteRange: t.delete(op.RequestDeleteRange)}
		}
		resp.Responses = append(resp.Responses, result)
	}
	return resp
}

func (t *txn) get(r *pb.RangeRequest) *pb.RangeResponse {
	keys := t.store.keys
	wanted := span{r.Key, r.RangeEnd}
	if r.Revision > 0 { // always earlier than this transaction's own writes
		keys = undo(keys, t.changes, wanted)
		keys = undo(keys, t.store.since(r.Revision+1), wanted)
	}

	resp := &pb.RangeResponse{Header: t.header(), Count: int64(keys.count(wanted))}
	if !r.CountOnly {
		resp.Kvs, resp.More = selectKeys(keys, r, t.rules)
	}
	return resp
}

func (t *txn) put(r *pb.PutRequest) *pb.PutResponse {
	old := t.store.keys.get(r.Key)
	kv := &mvccpb.KeyValue{
		Key:            r.Key,
		Value:          r.Value,
		Lease:          r.Lease,
		Version:        1,
		CreateRevision: t.store.revision + 1,
	}
	if old != nil {
		kv.CreateRevision = old.CreateRevision
		kv.Version = old.Version + 1
		if r.IgnoreValue {
			kv.Value = old.Value
		}
		if r.IgnoreLease {
			kv.Lease = old.Lease
		}
	}

	t.change(putEvent, kv, old)
	t.store.keys = t.store.keys.with(kv)

	resp := &pb.PutResponse{Header: t.header()}
	if r.PrevKv {
		resp.PrevKv = old
	}
	return resp
}

func (t *txn) delete(r *pb.DeleteRangeRequest) *pb.DeleteRangeResponse {
	kvs := slices.Collect(t.store.keys.in(span{r.Key, r.RangeEnd}))
	for _, kv := range kvs {
		t.change(deleteEvent, &mvccpb.KeyValue{Key: kv.Key}, kv)
		t.store.keys = t.store.keys.without(kv.Key)
	}

	resp := &pb.DeleteRangeResponse{Header: t.header(), Deleted: int64(len(kvs))}
	if r.PrevKv {
		resp.PrevKvs = kvs
	}
	return resp
}

// change records a write, and stamps kv with the transaction's revision.
func (t *txn) change(kind mvccpb.Event_EventType, kv, before *mvccpb.KeyValue) {
	kv.ModRevision = t.store.revision + 1
	t.changes = append(t.changes, change{kind: kind, kv: kv, before: before})
}

// setPrevious records in each change what its key was before the whole transaction.
func (t *txn) setPrevious() {
	previous := map[string]*mvccpb.KeyValue{}
	for i, c := range t.changes {
		key := string(c.kv.Key)
		if _, twice := previous[key]; !twice {
			previous[key] = c.before
		}
		t.changes[i].previous = previous[key]
	}
}
