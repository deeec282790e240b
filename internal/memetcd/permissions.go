package memetcd

import (
	"bytes"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// mayDo returns an error unless the sender has permission for a transaction's comparisons and for
// the operations in both of its branches.
func (c *Cluster) mayDo(caller sender, r *pb.TxnRequest) error {
	if caller.mayDoAll() {
		return nil
	}

	for _, cmp := range r.Compare {
		if err := caller.mayRead(cmp.Key, cmp.RangeEnd); err != nil {
			return err
		}
	}

	for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			if err := c.mayDoOp(caller, op); err != nil {
				return err
			}
		}
	}
	return nil
}

func (c *Cluster) mayDoOp(caller sender, op *pb.RequestOp) error {
	switch op := op.Request.(type) {
	case *pb.RequestOp_RequestTxn:
		if c.rules.fullPermissions {
			return c.mayDo(caller, op.RequestTxn)
		}

	case *pb.RequestOp_RequestRange:
		return caller.mayRead(op.RequestRange.Key, op.RequestRange.RangeEnd)

	case *pb.RequestOp_RequestPut:
		if c.rules.txnPutPermissions {
			return c.mayPut(caller, op.RequestPut)
		}
		return caller.mayWrite(op.RequestPut.Key, nil)

	case *pb.RequestOp_RequestDeleteRange:
		d := op.RequestDeleteRange
		if d.PrevKv {
			if err := caller.mayRead(d.Key, d.RangeEnd); err != nil {
				return err
			}
		}
		return caller.mayWrite(d.Key, d.RangeEnd)
	}
	return nil
}

// mayPut returns an error unless the sender may write the key and every key attached to the lease,
// and may read the previous value if the request asks for it.
func (c *Cluster) mayPut(caller sender, p *pb.PutRequest) error {
	if err := caller.mayWrite(p.Key, nil); err != nil {
		return err
	}
	if l := c.leases[p.Lease]; l != nil {
		if err := caller.mayWriteAll(l); err != nil {
			return err
		}
	}
	if p.PrevKv {
		return caller.mayRead(p.Key, nil)
	}
	return nil
}

// mayWatch returns an error unless the sender may watch a span.
func (c *Cluster) mayWatch(caller sender, wanted span) error {
	if wanted.isOpen() && !c.rules.fullWatchPermissions {
		return caller.mayRead(wanted.key, nil) // older versions check only the first key
	}
	return caller.mayRead(wanted.key, wanted.end)
}

func (s sender) mayDoAll() bool { return s.exempt || slices.Contains(s.users.roles[s.name], root) }

// mayManage returns an error unless the sender may change users and roles.
func (s sender) mayManage() error {
	switch {
	case s.mayDoAll():
		return nil
	case s.name == "":
		return rpctypes.ErrGRPCUserEmpty
	}
	return rpctypes.ErrGRPCPermissionDenied
}

func (s sender) mayRead(key, end []byte) error {
	return s.may(span{key, end}, func(p permission) bool { return p.read })
}

func (s sender) mayWrite(key, end []byte) error {
	return s.may(span{key, end}, func(p permission) bool { return p.write })
}

func (s sender) mayReadAll(l *lease) error { return s.mayAll(l, s.mayRead) }

func (s sender) mayWriteAll(l *lease) error { return s.mayAll(l, s.mayWrite) }

// mayAll applies a permission check to every key attached to a lease. The order doesn't matter,
// because every denied key produces the same error.
func (s sender) mayAll(l *lease, may func(key, end []byte) error) error {
	if s.mayDoAll() {
		return nil
	}

	for key := range l.keys {
		if err := may([]byte(key), nil); err != nil {
			return err
		}
	}
	return nil
}

// may returns an error unless the sender's permissions of one kind, taken together, cover a span.
func (s sender) may(wanted span, kind func(permission) bool) error {
	switch {
	case s.mayDoAll():
		return nil
	case s.name == "":
		return rpctypes.ErrGRPCUserEmpty
	}

	var spans []span
	for _, role := range s.users.roles[s.name] {
		for _, p := range s.users.permissions[role] {
			if kind(p) {
				spans = append(spans, p.span)
			}
		}
	}

	if !covered(wanted, spans) {
		return rpctypes.ErrGRPCPermissionDenied
	}
	return nil
}

// covered reports whether every key in wanted is in one of the granted spans.
func covered(wanted span, granted []span) bool {
	from := wanted.key // the lowest key that isn't known to be covered
	for {
		i := slices.IndexFunc(granted, func(s span) bool { return s.has(from) })
		if i < 0 {
			return false
		}
		match := granted[i]
		if wanted.isKey() || match.isOpen() {
			return true
		}

		if match.isKey() {
			from = append(bytes.Clone(from), 0) // the next key
		} else {
			from = match.end
		}
		if !wanted.isOpen() && bytes.Compare(from, wanted.end) >= 0 {
			return true
		}
	}
}
