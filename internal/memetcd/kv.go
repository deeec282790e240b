package memetcd

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

func (m *Member) Txn(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	if err := checkRequest(r); err != nil {
		return nil, err
	}
	return m.do(ctx, r, func(caller sender) error { return m.cluster.mayDo(caller, r) })
}

func (m *Member) Range(ctx context.Context, r *pb.RangeRequest) (*pb.RangeResponse, error) {
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
	authorize := func(caller sender) error { return caller.mayRead(r.Key, r.RangeEnd) }
	header, result, err := m.doOne(ctx, op, authorize)
	if err != nil {
		return nil, err
	}

	resp := result.GetResponseRange()
	resp.Header = header
	return resp, nil
}

func (m *Member) Put(ctx context.Context, r *pb.PutRequest) (*pb.PutResponse, error) {
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	authorize := func(caller sender) error { return m.cluster.mayPut(caller, r) }
	header, result, err := m.doOne(ctx, op, authorize)
	if err != nil {
		return nil, err
	}

	resp := result.GetResponsePut()
	resp.Header = header
	return resp, nil
}

func (m *Member) DeleteRange(ctx context.Context, r *pb.DeleteRangeRequest) (*pb.DeleteRangeResponse, error) {
	op := deleteOp(r)
	authorize := func(caller sender) error { return m.cluster.mayDoOp(caller, op) }
	header, result, err := m.doOne(ctx, op, authorize)
	if err != nil {
		return nil, err
	}

	resp := result.GetResponseDeleteRange()
	resp.Header = header
	return resp, nil
}

func deleteOp(r *pb.DeleteRangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r}}
}

// doOne applies a request that consists of a single operation. It acquires Cluster.mu.
func (m *Member) doOne(ctx context.Context, op *pb.RequestOp, authorize func(sender) error) (*pb.ResponseHeader, *pb.ResponseOp, error) {
	if err := checkOp(op, 0 /* no nested operations */); err != nil {
		return nil, nil, err
	}

	resp, err := m.do(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{op}}, authorize)
	if err != nil {
		return nil, nil, err
	}
	return resp.Header, resp.Responses[0], nil
}

// do applies a valid transaction if authorize permits its sender. After a context error, the
// transaction may or may not have been applied. It acquires Cluster.mu.
func (m *Member) do(ctx context.Context, r *pb.TxnRequest, authorize func(sender) error) (*pb.TxnResponse, error) {
	readOnly := isReadOnly(r)
	if !readOnly {
		if err := checkSize(r); err != nil {
			return nil, err
		}
	}

	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if isSerializable(r) {
		return m.read(ctx, r, authorize)
	}

	// A write goes through the Raft log, whereas the leader only confirms a linearizable read.
	reachLeader := m.propose
	identify := c.writer
	if readOnly {
		reachLeader = m.confirmRead
		identify = c.sender
	}
	if err := reachLeader(ctx); err != nil {
		return nil, err
	}

	caller, err := identify(ctx, false /* required */)
	if err != nil {
		return nil, err
	}
	if c.outOfSpace() && puts(r, c.rules.nestedQuota) {
		return nil, rpctypes.ErrGRPCNoSpace
	}
	if err := authorize(caller); err != nil {
		return nil, err
	}

	resp, err := c.commit(r, false /* leaseEnded */)
	if err != nil {
		return nil, err
	}
	if err := m.awaitApplied(ctx); err != nil {
		return nil, err
	}

	header := m.header()
	header.Revision = resp.Header.Revision // later commits may have been applied while waiting
	resp.Header = header
	return resp, nil
}

// read serves a serializable transaction from the member's local state.
func (m *Member) read(ctx context.Context, r *pb.TxnRequest, authorize func(sender) error) (*pb.TxnResponse, error) {
	if err := m.awaitRunning(ctx); err != nil {
		return nil, err
	}

	caller, err := m.cluster.sender(ctx, false /* required */)
	if err != nil {
		return nil, err
	}
	if err := authorize(caller); err != nil {
		return nil, err
	}

	t := &txn{store: m.known(), rules: m.cluster.rules}
	resp, err := t.do(r)
	if err != nil {
		return nil, err
	}
	resp.Header = m.header()
	return resp, nil
}

// Compact discards the history before a revision.
func (m *Member) Compact(ctx context.Context, r *pb.CompactionRequest) (*pb.CompactionResponse, error) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	if err := m.awaitLeader(ctx); err != nil {
		return nil, err
	}

	caller, err := c.sender(ctx, false /* required */)
	if err != nil {
		return nil, err
	}
	if err := caller.mayManage(); err != nil && c.rules.fullPermissions {
		return nil, err
	}

	switch {
	case r.Revision <= c.store.compacted:
		return nil, rpctypes.ErrGRPCCompacted
	case r.Revision > c.store.revision:
		return nil, rpctypes.ErrGRPCFutureRev
	}

	c.store.compact(r.Revision)
	if err := m.awaitApplied(ctx); err != nil {
		return nil, err
	}
	return &pb.CompactionResponse{Header: m.header()}, nil
}

// Read applies a read operation as an operator would, and returns the keys that it found. It works
// even while members are paused.
func (c *Cluster) Read(op *pb.RequestOp) []*mvccpb.KeyValue {
	c.mu.Lock()
	defer c.mu.Unlock()

	r := &pb.TxnRequest{Success: []*pb.RequestOp{op}}
	resp, _ := c.commit(r, false /* leaseEnded */) // reads of the current revision cannot fail
	return resp.Responses[0].GetResponseRange().GetKvs()
}

// Delete deletes a key as an operator would. It works even while members are paused.
func (c *Cluster) Delete(key string) {
	c.mu.Lock()
	defer c.mu.Unlock()

	op := deleteOp(&pb.DeleteRangeRequest{Key: []byte(key)})
	r := &pb.TxnRequest{Success: []*pb.RequestOp{op}}
	c.commit(r, false /* leaseEnded */) // deletions cannot fail
}
