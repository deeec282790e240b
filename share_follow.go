package locker

import (
	"cmp"
	"context"
	"errors"
	"maps"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// FollowShare reports which replica owns each partition of a [Client.Share] group, so that you can
// route requests to the right replica. It calls fn with the current assignment and again after each
// change, and blocks until ctx is done or fn returns an error. It returns the same errors as
// [Client.Follow].
//
// workers maps each partition number to the value that its owner passed to Share. It omits
// partitions with no owner, including those suspended after a panic. fn may retain the map. If fn
// is slow, FollowShare skips intermediate states, but always delivers the latest one.
//
// A partition can move while a request is in flight, so the receiving replica must check that it
// still owns the partition.
func (c Client) FollowShare(ctx context.Context, name string, fn func(workers map[int]string) error) error {
	err := c.checkName(name)
	switch {
	case err != nil:
	case ctx == nil:
		err = errors.New("nil context")
	case fn == nil:
		return errNoFunction
	default:
		err = c.followShare(ctx, keys.Slots(keys.SlotQueue(c.prefix+name)), fn)
	}
	return wrap("follow the partitions of", name, err)
}

func (c Client) followShare(outer context.Context, prefix string, fn func(workers map[int]string) error) error {
	// FollowAll retries rejected requests, so check up front that the user may read the partitions.
	if _, err := c.core.Read(outer, prefix); err != nil {
		return cmp.Or(outer.Err(), err)
	}
	ctx, end := context.WithCancelCause(outer)
	defer end(nil)
	var last map[int]string // nil before the first call of fn
	err := c.core.FollowAll(ctx, prefix, nil, func(all map[string]*mvccpb.KeyValue) {
		workers := map[int]string{}
		for key, kv := range all {
			if _, partition, ok := keys.SlotOf(key); ok && kv.CreateRevision != 0 && !keys.IsPlaceholder(kv) { // a deleted key has no CreateRevision
				workers[partition] = string(kv.Value)
			}
		}
		if ctx.Err() != nil || last != nil && maps.Equal(last, workers) {
			return
		}
		last = maps.Clone(workers) // fn may modify the map
		if err := fn(workers); err != nil {
			end(err)
		}
	})
	return cmp.Or(outer.Err(), err)
}
