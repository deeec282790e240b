package explore

import (
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxIdle is how long a lock may be free while a caller is waiting for it.
const maxIdle = 500 * time.Millisecond

// checkTurnLocked checks that the put of kv does not give a client the lock ahead of another client that
// has been queued for longer and still has a waiting caller. A try-lock may jump the queue if the
// lock is free and its client has no queue entry. Queue entries, an operator's keys, and puts that
// change neither the lease nor the value are not acquisitions, and are skipped.
//
// The caller must hold mu, as for every function in this file.
func (h *history) checkTurnLocked(kv *mvccpb.KeyValue) {
	name, queued := keys.LockOf(string(kv.Key))
	before, owner := h.keys[string(kv.Key)], h.owners[kv.Lease]
	if queued || owner == "" || before != nil && before.Lease == kv.Lease && string(before.Value) == string(kv.Value) {
		return
	}
	queue, own := keys.QueueOf(name)+keys.QueueInfix, int64(0)
	for key, entry := range h.keys {
		if strings.HasPrefix(key, queue) && h.owners[entry.Lease] == owner {
			own = entry.CreateRevision
		}
	}
	for key, entry := range h.keys {
		other := h.owners[entry.Lease]
		longer := own == 0 || entry.CreateRevision < own
		if strings.HasPrefix(key, queue) && other != owner && longer && h.waitsAtLocked(other) && !(before == nil && own == 0 && h.bypassesQueue(kv)) {
			h.broken("client %s got %s at revision %d ahead of client %s, which had waited longer", owner, name, kv.ModRevision, other)
		}
	}
}

// bypassesQueue reports whether kv has the value of a call that bypasses the queue, because it polls or
// doesn't wait at all.
func (h *history) bypassesQueue(kv *mvccpb.KeyValue) bool {
	for _, u := range h.users {
		if strings.HasSuffix(string(kv.Value), u.name) && (!u.waits || u.polls) {
			return true
		}
	}
	return false
}

// waitsAtLocked reports whether any of the client's users is waiting for the lock.
func (h *history) waitsAtLocked(client string) bool {
	for _, u := range h.users {
		if u.client.name == client && u.isWaitingLocked() {
			return true
		}
	}
	return false
}

// isWaitingLocked reports whether u is in a call that queues for the lock, and has not acquired it, given
// up, or had its client closed.
func (u *user) isWaitingLocked() bool {
	return u.waits && !u.polls && u.called > 0 && !u.succeeded && u.ended == 0 && u.gaveUp.IsZero() && !u.client.closes
}

// checkFreeLocked checks that no caller waits for a free lock for longer than [maxIdle]. The time counts
// only from the end of the last fault, and not while a message is delayed.
func (h *history) checkFreeLocked() {
	for key := range h.keys {
		if _, queued := keys.LockOf(key); !queued && !strings.Contains(key, onceSuffix) {
			h.used = time.Now()
		}
	}
	// A holder that has not noticed its loss yet still blocks the other callers in its client.
	if slices.ContainsFunc(h.holds, func(held *hold) bool { return held.Held() }) {
		h.used = time.Now()
	}
	if slices.ContainsFunc(h.events, func(e *event) bool { return e.message != nil && e.moved }) {
		h.disturbUntilLocked(time.Now())
	}
	for _, u := range h.users {
		if idle := min(time.Since(h.used), time.Since(h.calm), time.Since(u.since)); u.isWaitingLocked() && idle > maxIdle {
			h.broken("%s is waiting for a lock that has been free for %v", u.name, idle)
			h.used = time.Now()
		}
	}
}

// checkPlaceLocked checks that callers in one client that make the same kind of waiting call get the lock
// in FIFO order. Readers and polling calls are exempt.
func (h *hold) checkPlaceLocked() {
	// A writer that loses the door while it waits for readers also loses its turn, so skip
	// histories in which a key may have been lost. Injected delays can reorder the calls
	// themselves.
	if delayed || h.restores > 0 || len(h.taken) > 0 || h.unresponsive > 1 {
		return
	}
	for _, u := range h.users {
		if u.client == h.client && u != h.user && h.waits && !h.polls && u.isWaitingLocked() && u.called < h.called && u.call.name == h.call.name && !h.reads() {
			h.broken("%s got the lock ahead of %s, which called %s first", h.name, u.name, u.call.name)
		}
	}
}
