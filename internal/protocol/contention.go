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
// call starts a watch, which lasts until there is a waiter or h ends.
func (c *Client) Contended(h *holds.Hold) <-chan struct{} {
	return c.names.Contended(h, func(outer context.Context) bool {
		ctx, found := context.WithCancel(outer)
		defer found()
		watch := c.watchQueue
		if name, ok := keys.RWLockOf(h.Name); ok && strings.HasPrefix(h.Name, keys.Readers(name)) {
			watch = c.watchDoor
		}
		err := c.NewRetrier(h.Name).repeat(ctx, func() error { return watch(ctx, h, found) })
		if ctx.Err() == nil && !c.Closed() {
			c.log.Warn("locker: cannot watch for waiters; Contended will miss other clients", "key", h.Name, "cause", err)
		}
		return ctx.Err() != nil && outer.Err() == nil
	})
}

// watchDoor calls found when a writer has acquired the door, and is therefore waiting for the
// reader h. All the readers of a client share one watch.
func (c *Client) watchDoor(ctx context.Context, h *holds.Hold, found func()) error {
	name, _ := keys.RWLockOf(h.Name)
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

// watchQueue calls found when the queue has an entry for a client that could be given h's lock.
func (c *Client) watchQueue(ctx context.Context, h *holds.Hold, found func()) error {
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
		for _, limit := range []int64{1, 0} { // one entry nearly always decides, and a queue can be long
			r := c.etcd.Commit(c.etcd.Patiently(ctx), &pb.TxnRequest{Success: []*pb.RequestOp{keys.Page(prefix, prefix, limit)}})
			if r.Err != nil {
				return r.Err
			}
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
