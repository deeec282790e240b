package protocol

import (
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// Contended returns a channel that is closed once another caller is waiting for h's lock. The first
// call starts a watch, which lasts until there is a waiter, h ends, or a [Retrier] gives up.
func (c *Client) Contended(h *holds.Hold) <-chan struct{} {
	return c.names.Contended(h, func(outer context.Context) bool {
		return c.awaitWaiter(outer, h)
	})
}

// awaitWaiter blocks until etcd has a waiter for h's lock, and reports true. It reports false if
// the context is done or a [Retrier] gives up first.
func (c *Client) awaitWaiter(outer context.Context, h *holds.Hold) bool {
	// The watch reports a waiter by canceling ctx, which also stops the watch.
	ctx, found := context.WithCancel(outer)
	defer found()

	retrier := c.NewRetrier(h.Name)
	err := retrier.repeat(ctx, func() error {
		if keys.IsReader(h.Name) {
			name, _ := keys.RWLockOf(h.Name)
			return c.watchDoor(ctx, name, found) // no one queues for a reader key
		}
		return c.watchQueue(ctx, h, retrier, found)
	})

	gaveUp := ctx.Err() == nil && !c.Closing()
	if gaveUp {
		c.log.Warn("locker: cannot watch for waiters; Contended will miss other clients",
			"key", h.Name, "cause", err)
	}

	foundWaiter := ctx.Err() != nil && outer.Err() == nil
	return foundWaiter
}

// watchDoor calls the found callback when a writer has acquired a read-write lock's door, and is
// therefore waiting for the lock's readers. All the readers in a client share one watch.
func (c *Client) watchDoor(ctx context.Context, name string, found func()) error {
	following, leave := c.Follow(keys.Door(name), func(door *mvccpb.KeyValue) {
		if keys.Writes(door) {
			found()
		}
	})
	defer leave()

	select {
	case <-following.Done():
		return context.Cause(following)
	case <-ctx.Done():
		return ctx.Err()
	}
}

// watchQueue calls the found callback when the queue has an entry for a client that could be given
// h's lock.
func (c *Client) watchQueue(ctx context.Context, h *holds.Hold, retrier *Retrier, found func()) error {
	prefix := keys.QueueOf(h.Name) + keys.QueueInfix

	changed := func(e etcd.Event) error {
		isNew := !e.Deleted && e.KV.ModRevision > h.Token // a watch may replay older changes
		if isNew && c.waitsFor(h, e.KV) {
			found()
		}
		return nil
	}
	read := func(missed bool) error {
		if !missed {
			return nil // the watch has reported every change since the last read
		}
		waiting, err := c.hasWaiter(ctx, h, prefix, retrier)
		if waiting {
			found()
		}
		return err
	}
	return c.observe(ctx, prefix, etcd.WatchOptions{Prefix: true}, nil /* wake */, changed, read)
}

// hasWaiter reads the queue entries under prefix, and reports whether one of them waits for h's
// lock. It tells the retrier about each successful read, so that a later rejection is retried.
func (c *Client) hasWaiter(ctx context.Context, h *holds.Hold, prefix string, retrier *Retrier) (bool, error) {
	// One entry is nearly always enough, and a queue can be long.
	const wholeQueue = 0
	for _, pageSize := range []int64{1, wholeQueue} {
		res := c.etcd.Commit(c.etcd.Patiently(ctx), &pb.TxnRequest{
			Success: []*pb.RequestOp{keys.Page(prefix /* from */, prefix, pageSize)},
		})
		if res.Err != nil {
			return false, res.Err
		}
		retrier.Accepted()

		page := res.Value.Responses[0].GetResponseRange()
		for _, entry := range page.Kvs {
			if c.waitsFor(h, entry) {
				return true, nil
			}
		}
		if !page.More {
			break
		}
	}
	return false, nil
}

// waitsFor reports whether a queue entry belongs to a client that could be given h's lock.
func (c *Client) waitsFor(h *holds.Hold, entry *mvccpb.KeyValue) bool {
	if keys.IsSlot(h.Name) {
		if _, fits := keys.SlotFor(h.Name, entry); !fits {
			return false // the slot's number is beyond the waiter's slot count
		}
	}
	return !c.abandoned(h.Lease, keys.QueueOf(h.Name), entry)
}
