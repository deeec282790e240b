package protocol

import (
	"context"
	"slices"
	"strings"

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
		ctx, found := context.WithCancel(outer)
		defer found()
		retrier := c.NewRetrier(h.Name)
		err := retrier.repeat(ctx, func() error {
			if name, ok := keys.RWLockOf(h.Name); ok && strings.HasPrefix(h.Name, keys.Readers(name)) {
				return c.watchDoor(ctx, name, found)
			}
			return c.watchQueue(ctx, h, retrier, found)
		})
		if ctx.Err() == nil && !c.Closed() {
			c.log.Warn("locker: cannot watch for waiters; Contended will miss other clients", "key", h.Name, "cause", err)
		}
		return ctx.Err() != nil && outer.Err() == nil
	})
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
	queue := keys.QueueOf(h.Name)
	prefix := queue + keys.QueueInfix
	waits := func(entry *mvccpb.KeyValue) bool {
		_, fits := keys.SlotFor(h.Name, entry)
		return (fits || queue == h.Name) && !c.abandoned(h.Lease, queue, entry)
	}
	changed := func(e etcd.Event) {
		if !e.Deleted && e.KV.ModRevision > h.Token && waits(e.KV) { // a watch may replay older changes
			found()
		}
	}
	read := func(missed bool) error {
		if !missed {
			return nil
		}
		// Read one entry first, and the whole queue (limit 0) only if necessary. One entry is
		// nearly always enough, and a queue can be long.
		for _, limit := range []int64{1, 0} {
			r := c.etcd.Commit(c.etcd.Patiently(ctx), &pb.TxnRequest{Success: []*pb.RequestOp{keys.Page(prefix, prefix, limit)}})
			if r.Err != nil {
				return r.Err
			}
			retrier.Accepted()
			page := r.Value.Responses[0].GetResponseRange()
			if slices.ContainsFunc(page.Kvs, waits) {
				found()
				break
			}
			if !page.More {
				break
			}
		}
		return nil
	}
	return c.observe(ctx, prefix, etcd.WatchOptions{Prefix: true}, nil, changed, read)
}
