package explore

import (
	"slices"
	"strings"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// mostIdle is how long a lock may be free while a caller waits for it.
const maxIdle = 500 * time.Millisecond

// checkTurn checks that a client does not get a lock before others that have waited in the queue
// for a longer time. Only calls that do not wait may acquire a free lock before these. The caller
// must hold mu, as for all functions of this file.
func (h *history) checkTurn(kv *mvccpb.KeyValue) {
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
		if strings.HasPrefix(key, queue) && other != owner && longer && h.waitsAt(other) && !(before == nil && own == 0 && h.tries(kv)) {
			h.broken("client %s got %s at revision %d ahead of client %s, which had waited longer", owner, name, kv.ModRevision, other)
		}
	}
}

// tries reports whether a call that does not wait has put a key.
func (h *history) tries(kv *mvccpb.KeyValue) bool {
	for _, u := range h.users {
		if strings.HasSuffix(string(kv.Value), u.name) && !u.waits || u.polls {
			return true
		}
	}
	return false
}

// waitsAt reports whether a user of a client waits for the lock, and has not given up.
func (h *history) waitsAt(client string) bool {
	for _, u := range h.users {
		if u.client.name == client && u.isWaiting() {
			return true
		}
	}
	return false
}

func (u *user) isWaiting() bool {
	return u.waits && !u.polls && u.called > 0 && !u.succeeded && u.ended == 0 && u.gaveUp.IsZero() && !u.client.closes
}

// checkFree checks that no caller waits for a free lock for longer than mostIdle, unless the
// network has had faults since.
func (h *history) checkFree() {
	for key := range h.keys {
		if _, queued := keys.LockOf(key); !queued && !strings.Contains(key, onceSuffix) {
			h.used = time.Now()
		}
	}
	if slices.ContainsFunc(h.holds, func(held *hold) bool { return held.Held() }) { // the client does not know of its loss yet
		h.used = time.Now()
	}
	if slices.ContainsFunc(h.events, func(e *event) bool { return e.message != nil && e.moved }) {
		h.disturbUntil(time.Now())
	}
	for _, u := range h.users {
		if idle := min(time.Since(h.used), time.Since(h.calm), time.Since(u.since)); u.isWaiting() && idle > maxIdle {
			h.broken("%s is waiting for a lock that has been free for %v", u.name, idle)
			h.used = time.Now()
		}
	}
}

// checkPlace checks that the goroutines of one client get the lock in the order of their calls.
func (h *hold) checkPlace() {
	if delayed || h.restores > 0 || len(h.taken) > 0 || h.unresponsive > 1 { // a writer that waited for readers may have lost the lock, and with it its turn
		return
	}
	for _, u := range h.users {
		if u.client == h.client && u != h.user && h.waits && !h.polls && u.isWaiting() && u.called < h.called && u.call.name == h.call.name && !h.reads() {
			h.broken("%s got the lock ahead of %s, which called %s first", h.name, u.name, u.call.name)
		}
	}
}
