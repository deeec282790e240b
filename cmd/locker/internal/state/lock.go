package state

import (
	"context"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// Lock reads the key and the queue of one lock, but not other locks prefixed by its name, of which
// there may be thousands. Token is 0 if the key doesn't exist.
func Lock(ctx context.Context, c *connect.Conn, name string) (Holder, error) {
	queue := name + keys.QueueInfix
	kvs, err := read(ctx, c, keys.Get(name), keys.Page(queue, queue, 0))
	found := keys.Holders(slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool { return kv.Lease == 0 && string(kv.Key) != name }), "")
	if len(found) == 0 || found[0].Name != name {
		return Holder{Holder: keys.Holder{Name: name}}, err
	}
	if h := AsShown(found)[0]; h.Token != 0 {
		return h, nil
	}
	// The lock is free, or a reader is passing through the door.
	return Holder{Holder: found[0]}, nil
}

// HoldersOf returns the holders and waiters of a lock, a semaphore or a read-write lock, at one
// revision. queue is the name of their queue; see [keys.WaitOf]. If the user may not read these
// keys, the result is empty rather than an error, because that user may still use other kinds of
// locks.
func HoldersOf(ctx context.Context, c *connect.Conn, queue string) (holders []Holder, waiters []keys.Waiter, err error) {
	var all []Holder
	switch name, isRW := keys.RWLockOf(queue); {
	case isRW:
		all, err = readLeased(ctx, c, keys.RWKeys(name))
	case keys.IsSlotQueue(queue):
		all, err = readLeased(ctx, c, queue+"/")
	default:
		all = make([]Holder, 1)
		all[0], err = Lock(ctx, c, queue)
	}
	for _, h := range all {
		if keys.WaitOf(h.Name) != queue {
			continue
		}
		if h.Token != 0 {
			holders = append(holders, h)
		}
		waiters = append(waiters, h.Waiters...)
	}
	if exit.StatusOf(err) == exit.NoPermission {
		err = nil
	}
	return holders, waiters, err
}

// readLeased returns the locks under a prefix that only locker writes to.
func readLeased(ctx context.Context, c *connect.Conn, prefix string) ([]Holder, error) {
	kvs, err := read(ctx, c, keys.Page(prefix, prefix, 0))
	return AsShown(keys.Holders(slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool { return kv.Lease == 0 }), "")), err
}

// read sends ops in one transaction and returns the keys that they found.
func read(ctx context.Context, c *connect.Conn, ops ...*pb.RequestOp) (kvs []*mvccpb.KeyValue, err error) {
	r := c.Etcd.CommitAlone(c.Etcd.Within(ctx), &pb.TxnRequest{Success: ops})
	for _, op := range r.Value.GetResponses() {
		kvs = append(kvs, op.GetResponseRange().GetKvs()...)
	}
	return kvs, c.Explain(r.Err)
}
