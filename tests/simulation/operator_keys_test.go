package simulation

import (
	"context"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// targetsLocked returns the names of all locks and slots, and the keys of the read-write lock.
func (o *operator) targetsLocked() []string {
	var rwKeys []string
	for name, l := range o.locks {
		currentReader := isReader(name) && l.current != nil
		if name == door || currentReader {
			rwKeys = append(rwKeys, name)
		}
	}
	slices.Sort(rwKeys)

	return slices.Concat(rwKeys, slotNames(o.slots), lockNames(o.names))
}

// heldLock returns the name of a held lock, or the last of the names if none is held.
func (o *operator) heldLock() string {
	o.mu.Lock()
	defer o.mu.Unlock()

	names := o.targetsLocked()
	for _, name := range names {
		if len(o.lock(name).holds) > 0 {
			return name
		}
	}
	return names[len(names)-1]
}

// anyLock returns the name and lease of a random lock. The lease is 0 if the lock is free.
func (o *operator) anyLock(r *rand.Rand) (name string, lease int64) {
	o.mu.Lock()
	defer o.mu.Unlock()

	name = pick(r, o.targetsLocked()...)
	if v := o.lock(name).current; v != nil {
		lease = v.lease
	}
	return name, lease
}

// interfere tampers with a random lock in one of the ways that locker's documentation describes: it
// deletes the key, revokes its lease, or overwrites it and deletes it after d.
func (o *operator) interfere(r *rand.Rand, d time.Duration) {
	name, lease := o.anyLock(r)
	switch {
	case lease == 0 || oneIn(r, 3):
		o.delete(name)
	case oneIn(r, 2):
		o.revoke("the lease of "+name, lease)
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

// revoke revokes a lease. The description is for the history.
func (o *operator) revoke(description string, lease int64) {
	o.request("revokes "+description, func(ctx context.Context, m *memetcd.Member) {
		m.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
	})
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
		o.revoke("a detached lease", lease)
	}
}
