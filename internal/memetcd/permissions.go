package memetcd

import pb "go.etcd.io/etcd/api/v3/etcdserverpb"

// mayDo returns an error unless the sender has permission for a transaction's comparisons and for
// the operations in both of its branches.
func (c *Cluster) mayDo(by sender, r *pb.TxnRequest) error {
	if by.mayDoAll() {
		return nil
	}
	for _, cmp := range r.Compare {
		if err := by.mayRead(cmp.Key, cmp.RangeEnd); err != nil {
			return err
		}
	}
	for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			if err := c.mayDoOp(by, op); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *Cluster) mayDoOp(by sender, op *pb.RequestOp) error {
	switch op := op.Request.(type) {
	case *pb.RequestOp_RequestTxn:
		if c.rules.fullPermissions {
			return c.mayDo(by, op.RequestTxn)
		}
	case *pb.RequestOp_RequestRange:
		return by.mayRead(op.RequestRange.Key, op.RequestRange.RangeEnd)
	case *pb.RequestOp_RequestPut:
		if c.rules.txnPutPermissions {
			return c.mayPut(by, op.RequestPut)
		}
		return by.mayWrite(op.RequestPut.Key, nil)
	case *pb.RequestOp_RequestDeleteRange:
		d := op.RequestDeleteRange
		if d.PrevKv {
			if err := by.mayRead(d.Key, d.RangeEnd); err != nil {
				return err
			}
		}
		return by.mayWrite(d.Key, d.RangeEnd)
	}
	return nil
}

// mayPut returns an error unless the sender may write the key and every key attached to the lease,
// and may read the previous value if the request asks for it.
func (c *Cluster) mayPut(by sender, p *pb.PutRequest) error {
	if err := by.mayWrite(p.Key, nil); err != nil {
		return err
	}
	if l := c.leases[p.Lease]; l != nil {
		if err := by.mayWriteAll(l); err != nil {
			return err
		}
	}
	if p.PrevKv {
		return by.mayRead(p.Key, nil)
	}
	return nil
}
