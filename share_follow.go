package locker

import (
	"cmp"
	"context"
	"errors"
	"maps"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// FollowShare calls fn with the replica that works on each partition of Share, and then after each
// change. It blocks. The map has the value of the replica by the number of the partition, and
// omits partitions without a worker, including one that is suspended after a panic. fn may keep the
// map. If fn is slow, FollowShare skips intermediate states, but never the current one.
//
// So a service can send a request to the replica that has the data of a partition. That may have
// moved meanwhile, so the replica must check that it works on the partition.
//
// FollowShare returns the same errors as Follow.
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
		last = maps.Clone(workers) // fn may change its map
		if err := fn(workers); err != nil {
			end(err)
		}
	})
	return cmp.Or(outer.Err(), err)
}
