package state

import (
	"context"
	"slices"
	"strings"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Keyspace is a copy of the keys of the selected locks and jobs. It holds no other data.
type Keyspace struct {
	Selection
	KVs map[string]*mvccpb.KeyValue
}

// Read returns the keys of the selected locks and jobs, including the blockers.
func Read(ctx context.Context, c *connect.Conn, s Selection) (Keyspace, error) {
	kvs, err := c.Etcd.Scan(ctx, s.Prefix, s.Need)
	k := Keyspace{s, make(map[string]*mvccpb.KeyValue, len(kvs))}
	k.Add(kvs)
	if err == nil {
		kvs, err = c.Etcd.ReadKeys(ctx, k.Blockers()...)
		k.Add(kvs)
	}
	return k, err
}

// Blockers returns the locks that have waiters but no key in k. Either a handoff is in progress or
// a key without a lease blocks the lock, and only reading the key can tell which.
func (k Keyspace) Blockers() (names []string) {
	for key := range k.KVs {
		if name, queued := keys.LockOf(key); queued && k.KVs[name] == nil && !keys.IsSlotQueue(name) {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// Add stores keys that were read.
func (k Keyspace) Add(kvs []*mvccpb.KeyValue) {
	for _, kv := range kvs {
		k.KVs[string(kv.Key)] = kv
	}
}

// Apply stores a change that a watch reported, unless a read has found a later one or the key
// belongs to another application.
func (k Keyspace) Apply(e etcd.Event) {
	key := string(e.KV.Key)
	switch old, need := k.KVs[key], k.Need(key); {
	case old != nil && old.ModRevision >= e.KV.ModRevision:
	case e.Deleted:
		delete(k.KVs, key)
	case old != nil || need == etcd.Always || need == etcd.IfLeased && e.KV.Lease != 0:
		k.KVs[key] = e.KV
	}
}

// Holders returns the locks, sorted by name. A key without a lease counts as a lock if clients wait
// for it, or if the user named it.
func (k Keyspace) Holders() []Holder {
	kvs := make([]*mvccpb.KeyValue, 0, len(k.KVs))
	for key, kv := range k.KVs {
		if name, queued := keys.LockOf(key); k.has(name) && (kv.Lease != 0 || !queued) {
			kvs = append(kvs, kv)
		}
	}
	all := slices.DeleteFunc(keys.Holders(kvs, ""), func(h keys.Holder) bool {
		return h.Lease == 0 && len(h.Waiters) == 0 && h.Name != k.Prefix
	})
	return slices.DeleteFunc(AsShown(all), func(h Holder) bool { return k.pattern != nil && !k.has(h.Label()) })
}

// Jobs returns the jobs, sorted by name.
func (k Keyspace) Jobs() (jobs []job.Job) {
	for key := range k.KVs {
		name, isJob := keys.JobOf(key)
		// Each job is found by one key: its tick, or its status if it has only ever failed.
		if !isJob || !k.has(name) || key != keys.Tick(name) && (key != keys.Status(name) || k.KVs[keys.Tick(name)] != nil) {
			continue
		}
		if j, ok := job.Parse(name, k.KVs); ok && j.Exists() {
			jobs = append(jobs, j)
		}
	}
	slices.SortFunc(jobs, func(a, b job.Job) int { return strings.Compare(a.Name, b.Name) })
	return jobs
}
