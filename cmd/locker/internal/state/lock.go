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
	kvs, err := read(ctx, c, keys.Get(name), getPrefix(name+keys.QueueInfix))

	// A genuine queue entry has a lease, but the lock's own key blocks the lock even without one.
	kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool {
		return kv.Lease == 0 && string(kv.Key) != name
	})
	found := keys.Holders(kvs, "") // no prefix to trim from the names
	if len(found) == 0 || found[0].Name != name {
		// The lock has neither a holder nor waiters, or the read failed.
		return Holder{Name: name}, err
	}

	// No reader keys were read, so a writer at a door counts as its holder even while it waits.
	if shown := AsShown(found)[0]; shown.Token != 0 {
		return shown, nil
	}
	// The lock is free, or it is a door whose holder is a reader on its way in. AsShown would list
	// that reader as a waiter and hide its token, so return the key as it is stored.
	return Holder{Holder: found[0]}, nil
}

// HoldersOf returns the holders and waiters of a lock, a semaphore or a read-write lock, at one
// revision. queue is the name of their queue: the lock's name, the semaphore's [keys.SlotQueue] or
// the read-write lock's door. If the user may not read these keys, the result is empty rather than
// an error, because that user may still use other kinds of locks.
func HoldersOf(
	ctx context.Context, c *connect.Conn, queue string,
) (holders []Holder, waiters []keys.Waiter, err error) {
	var locks []Holder
	name, isRW := keys.RWLockOf(queue)
	switch {
	case isRW:
		locks, err = readLeased(ctx, c, keys.RWKeys(name))
	case keys.IsSlotQueue(queue):
		locks, err = readLeased(ctx, c, queue+"/") // covers the slots and the queue entries
	default:
		var lock Holder
		lock, err = Lock(ctx, c, queue)
		locks = []Holder{lock}
	}
	if exit.StatusOf(err) == exit.NoPermission {
		err = nil
	}

	for _, lock := range locks {
		if keys.WaitOf(lock.Name) != queue {
			continue // only shares the prefix, as the replicas of a Share do with its partitions
		}
		if lock.Token != 0 { // otherwise it has only waiters
			holders = append(holders, lock)
		}
		waiters = append(waiters, lock.Waiters...)
	}
	return holders, waiters, err
}

// readLeased returns the locks under a prefix that only locker writes to. It skips keys without a
// lease.
func readLeased(ctx context.Context, c *connect.Conn, prefix string) ([]Holder, error) {
	kvs, err := read(ctx, c, getPrefix(prefix))
	kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool { return kv.Lease == 0 })
	return AsShown(keys.Holders(kvs, "")), err
}

// getPrefix returns an operation that reads all the keys under prefix.
func getPrefix(prefix string) *pb.RequestOp {
	const noLimit = 0
	return keys.Page(prefix, prefix, noLimit)
}

// read sends ops in one transaction and returns the keys that they found.
func read(ctx context.Context, c *connect.Conn, ops ...*pb.RequestOp) (kvs []*mvccpb.KeyValue, err error) {
	r := c.Etcd.CommitAlone(c.Etcd.Within(ctx), &pb.TxnRequest{Success: ops})
	for _, op := range r.Value.GetResponses() {
		kvs = append(kvs, op.GetResponseRange().GetKvs()...)
	}
	return kvs, c.Explain(r.Err)
}
