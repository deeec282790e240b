package simulation

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// lockNames returns the names of all locks and slots, and the keys of the read-write lock. o.mu
// must be held.
func (o *operator) lockNames() (names []string) {
	for name, l := range o.locks {
		if name == door || strings.HasPrefix(name, readers) && l.now != nil {
			names = append(names, name)
		}
	}
	slices.Sort(names)
	for i := range o.slots {
		names = append(names, slotName(i))
	}
	for i := range o.names {
		names = append(names, string(rune('a'+i)))
	}
	return names
}

// heldLock returns the name of a held lock, or the last of the names if none is held.
func (o *operator) heldLock() (name string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, name = range o.lockNames() {
		if len(o.lock(name).holds) > 0 {
			break
		}
	}
	return name
}

// anyLock returns the name and lease of a random lock. The lease is 0 if the lock is free.
func (o *operator) anyLock(r *rand.Rand) (name string, lease int64) {
	o.mu.Lock()
	defer o.mu.Unlock()
	name = pick(r, o.lockNames()...)
	if v := o.lock(name).now; v != nil {
		lease = v.lease
	}
	return name, lease
}

// interfere tampers with a random lock in one of the ways that locker's documentation describes: it
// deletes the key, revokes its lease, or overwrites it and deletes it after d.
func (o *operator) interfere(r *rand.Rand, d time.Duration) {
	switch name, lease := o.anyLock(r); {
	case lease == 0 || r.IntN(3) == 0:
		o.delete(name)
	case r.IntN(2) == 0:
		o.request("revokes the lease of "+name, func(ctx context.Context, m *memetcd.Member) {
			m.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
		})
	default:
		o.request("replaces "+name, func(ctx context.Context, m *memetcd.Member) {
			m.Put(ctx, &pb.PutRequest{Key: []byte(name), Value: []byte("operator")})
		})
		time.Sleep(d)
		o.delete(name)
	}
}

func (o *operator) delete(name string) {
	o.request("deletes "+name, func(ctx context.Context, m *memetcd.Member) {
		m.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: []byte(name)})
	})
}

// deleteInCalm deletes a lock, unless that would hide a client's failure to undo a Detach.
func (o *operator) deleteInCalm(name string) {
	o.mu.Lock()
	undoing := o.toUndo(o.lock(name)) != nil
	o.mu.Unlock()
	if !undoing {
		o.delete(name)
	}
}

// revokeDetached revokes the detached leases that remain at the end of a simulation. Unlike other
// leases, they may outlive their clients.
func (o *operator) revokeDetached() {
	o.mu.Lock()
	for _, l := range o.locks {
		o.checkUndone(l)
	}
	leases := slices.Sorted(maps.Keys(o.owners))
	o.mu.Unlock()
	for _, lease := range leases {
		if _, exists := o.cluster.LeaseExpiry(lease); !exists || !keys.IsDetached(lease) {
			continue
		}
		o.mu.Lock()
		if len(o.detached[lease]) == 0 {
			o.outcomes["Detach: left a lease that never had a key"]++
		}
		o.mu.Unlock()
		o.request("revokes a detached lease", func(ctx context.Context, m *memetcd.Member) {
			m.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
		})
	}
}
