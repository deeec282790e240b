package simulation

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// signalLimit is how long Contended may take to signal a waiter in the calm.
func (s *simulation) signalLimit() time.Duration { return 2*grace + s.slack() }

// checkContended checks the channel that Contended returned at the time asked. If it is closed,
// another caller must have waited. If it is open, no conflicting caller may have waited for longer
// than [simulation.signalLimit] since the simulation settled. An open channel is excused if the
// lock is no longer held, or if either client is closing. It locks u.mu.
func (u *user) checkContended(h *hold, asked time.Time, contended <-chan struct{}) {
	u.mu.Lock()
	defer u.mu.Unlock()
	kind := kindOf(h.lock.name)
	if syncutil.Closed(contended) {
		u.note("client %s: Contended of %s is closed after %v", u.client.name, h.lock.name, time.Since(asked))
		u.outcomes["Contended, "+kind+": closed"]++
		if !u.hadWaiter(h) {
			u.broken("client %s: Contended of the %s %s with token %d is closed, but no one else waited", u.client.name, kind, h.lock.name, h.revision)
		}
		return
	}
	u.outcomes["Contended, "+kind+": open"]++
	if !h.to.IsZero() || !h.ended.IsZero() || !u.client.closing.IsZero() {
		return
	}
	q, waiters := u.rivalsOf(h), u.waitersFor(h.lock)
	if kind == "reader" {
		waiters = q.waiting
	}
	stuck := false
	for _, l := range u.locks {
		stuck = stuck || u.queueOf(l) == q && l.lossUnnoticed()
	}
	for _, w := range q.waits {
		since, waiting := waiters[w.user]
		if !waiting || !w.ended.IsZero() || !w.wants(h) || !w.user.client.closing.IsZero() {
			continue
		}
		missed := min(time.Since(since), time.Since(asked), u.settledFor())
		if missed > u.signalLimit() && u.unless(unnoticedLoss, stuck) && u.unless(smallerWaiter, time.Since(q.parted) <= u.signalLimit()) {
			u.broken("client %s: Contended of the %s %s is open, but user %s has waited for %v", u.client.name, kind, h.lock.name, w.user.name, missed)
		}
	}
}

// rivalsOf returns the state that tracks the callers who wait for h.
func (s *simulation) rivalsOf(h *hold) *lockState {
	if kindOf(h.lock.name) == "reader" {
		return s.lock(door)
	}
	return s.queueOf(h.lock)
}

// hadWaiter reports whether another caller has waited for h since its key was written. A queue
// entry also counts, even if its caller has given up or crashed, unless it is the entry of h's own
// call under h's lease. Under a lease that the client has lost, it looks like anyone else's.
func (u *user) hadWaiter(h *hold) bool {
	q := u.rivalsOf(h)
	if slices.ContainsFunc(q.waits, func(w *wait) bool {
		return w.user != u && w.wants(h) && (w.ended.IsZero() || !w.ended.Before(h.began))
	}) {
		return true
	}
	if kindOf(h.lock.name) == "reader" {
		// A try-lock that races with a reader holds the door until it notices the reader, who can't
		// tell it from a waiting writer. An operator's value also counts as a writer.
		return slices.ContainsFunc(q.versions, func(v *version) bool {
			return (strings.HasPrefix(v.value, writes) || v.lease == 0) && v.lasted(h.began)
		})
	}
	return slices.ContainsFunc(q.entries, func(e *entry) bool {
		own := e.lease == h.lease && (e.value == h.value || strings.HasSuffix(e.value, " "+h.value))
		return !own && e.fits(h) && (e.ended.IsZero() || !e.ended.Before(h.began))
	})
}

// wants reports whether w is a kind of call that signals the holder of h.
func (w *wait) wants(h *hold) bool {
	switch kindOf(h.lock.name) {
	case "reader":
		return w.method == "write"
	case "slot":
		return slotName(w.limit) > h.lock.name // there are fewer than ten slots
	}
	return true
}

// fits reports whether the waiter could use the lock or slot of h. The value of a semaphore's entry
// begins with the waiter's slot count.
func (e *entry) fits(h *hold) bool {
	slots, _, _ := strings.Cut(e.value, " ")
	limit, _ := strconv.Atoi(slots)
	return !isSlot(h.lock.name) || slotName(limit) > h.lock.name
}
