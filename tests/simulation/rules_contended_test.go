package simulation

import (
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// signalLimit is how long Contended may take to signal a waiter in the calm.
func (s *simulation) signalLimit() time.Duration { return 2*grace + s.slack() }

// checkSameChannel checks that Contended returns a channel for an acquired lock, and that later
// calls return the same one. It locks u.mu.
func (u *user) checkSameChannel(h *hold, r locker.Report, contended <-chan struct{}) {
	if contended == nil || r.Contended() != contended {
		u.fail("client %s: Contended of %s returned nil or two different channels", u.client.name, h.lock.name)
	}
}

// checkContended applies the rules for the channel that Contended returned at the time asked. It
// locks u.mu.
func (u *user) checkContended(h *hold, asked time.Time, contended <-chan struct{}) {
	u.mu.Lock()
	defer u.mu.Unlock()

	kind := kindOf(h.lock.name)
	if syncutil.Closed(contended) {
		u.note("client %s: Contended of %s is closed after %v", u.client.name, h.lock.name, time.Since(asked))
		u.outcomes["Contended, "+kind+": closed"]++
		u.checkNoFalseSignal(h)
	} else {
		u.outcomes["Contended, "+kind+": open"]++
		u.checkNoMissedSignal(h, asked)
	}
}

// checkNoFalseSignal checks that Contended is closed only if another caller has waited for the
// lock.
func (u *user) checkNoFalseSignal(h *hold) {
	if !u.hadWaiter(h) {
		u.broken("client %s: Contended of the %s %s with token %d is closed, but no one else waited",
			u.client.name, kindOf(h.lock.name), h.lock.name, h.revision)
	}
}

// checkNoMissedSignal checks that Contended is closed once another caller is waiting for the lock:
// while it is open, no rival may wait for longer than [simulation.signalLimit] in a settled
// simulation.
func (u *user) checkNoMissedSignal(h *hold, asked time.Time) {
	stillHeld := h.active() && h.exists() && u.client.open()
	if !stillHeld {
		return
	}

	q := u.rivalsOf(h)
	waiters := u.waitersFor(h.lock)
	if isReader(h.lock.name) {
		waiters = q.waiting
	}
	behindStaleHolder := u.anyLossUnnoticed(q)

	for _, w := range q.waits {
		since, isWaiter := waiters[w.user]
		stillWaiting := isWaiter && w.ended.IsZero() && w.user.client.open()
		if !stillWaiting || !w.wants(h) {
			continue
		}
		missed := min(time.Since(since), time.Since(asked), u.settledFor())
		if missed <= u.signalLimit() {
			continue
		}

		if u.exempt(unnoticedLoss, behindStaleHolder) {
			continue
		}

		justUnblocked := time.Since(q.blockedAt) <= u.signalLimit()
		if u.exempt(smallerWaiter, justUnblocked) {
			continue
		}

		u.broken("client %s: Contended of the %s %s is open, but user %s has waited for %v",
			u.client.name, kindOf(h.lock.name), h.lock.name, w.user.name, missed)
	}
}

// anyLossUnnoticed reports whether [lockState.lossUnnoticed] is true of any lock whose queue is q.
func (s *simulation) anyLossUnnoticed(q *lockState) bool {
	for _, l := range s.locks {
		if s.queueOf(l) == q && l.lossUnnoticed() {
			return true
		}
	}
	return false
}

// rivalsOf returns the state that tracks the callers who wait for h.
func (s *simulation) rivalsOf(h *hold) *lockState {
	if isReader(h.lock.name) {
		return s.lock(door)
	}
	return s.queueOf(h.lock)
}

// hadWaiter reports whether another caller has waited for h since its key was written.
func (u *user) hadWaiter(h *hold) bool {
	q := u.rivalsOf(h)
	isRival := func(w *wait) bool { return w.user != u && w.wants(h) && reaches(w.ended, h.began) }
	if slices.ContainsFunc(q.waits, isRival) {
		return true
	}

	// A try-lock that races with a reader holds the door until it notices the reader, who can't
	// tell it from a waiting writer. An operator's value also counts as a writer.
	if isReader(h.lock.name) {
		return slices.ContainsFunc(q.versions, func(v *version) bool {
			looksLikeWriter := strings.HasPrefix(v.value, writes) || v.byOperator()
			return looksLikeWriter && v.lasted(h.began)
		})
	}

	// A queue entry counts even if its caller has given up or crashed. So does the entry of h's own
	// call if it looks like another caller's: under a lease that the client has lost, or if a late
	// request has written it over the entry of the client's next waiter.
	return slices.ContainsFunc(q.entries, func(e *entry) bool {
		sameCall := e.value == h.value || strings.HasSuffix(e.value, " "+h.value)
		tookAnothersPlace := e.overwrote && e.began.After(h.began)
		own := sameCall && e.lease == h.lease && !tookAnothersPlace
		return !own && e.fits(h) && reaches(e.ended, h.began)
	})
}

// wants reports whether w is a kind of call that signals the holder of h.
func (w *wait) wants(h *hold) bool {
	switch name := h.lock.name; {
	case isReader(name):
		return w.method == "write"
	case isSlot(name):
		return slotBelow(name, w.slotCount)
	}
	return true
}

// fits reports whether the waiter could use the lock or slot of h.
func (e *entry) fits(h *hold) bool {
	if !isSlot(h.lock.name) {
		return true
	}

	// The value of a semaphore's entry begins with the waiter's slot count.
	prefix, _, _ := strings.Cut(e.value, " ")
	slotCount, _ := strconv.Atoi(prefix)
	return slotBelow(h.lock.name, slotCount)
}
