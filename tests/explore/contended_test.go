package explore

import (
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// yielding builds call.use for a holder that releases the lock as soon as Contended signals a
// waiter.
func yielding(acquire func(u *user) locker.Report) func(*user) {
	return func(u *user) {
		r := acquire(u)
		if r.Msg != locker.Success {
			u.returned(false /* ran */, r.Err)
			return
		}

		h := u.begin(r, lock)
		contended := r.Contended()
		u.mu.Lock()
		h.contended = contended
		h.watchedSince = time.Now()
		u.mu.Unlock()

		release := u.add(&event{text: u.name + " releases the lock", client: clientIndex(u.client.name), turn: ends})
		select {
		case <-contended:
			h.checkSignal()
		case <-release.happens:
			h.checkNoSignal(release)
		case <-r.Done:
		}
		u.remove(release)

		u.end(h)
		err := r.Unlock()
		u.returned(true /* ran */, err)
	}
}

// checkSignal is called when Contended is closed.
//
// Guarantee: Contended is closed only for a conflicting caller that is or was waiting.
func (h *hold) checkSignal() {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.note("%s is told of a waiter", h.name)

	mayBeSpurious := h.wasTamperedWithLocked() || h.isAffectedLocked()
	if !mayBeSpurious && !slices.ContainsFunc(h.users, h.mayBeSignaledByLocked) {
		h.broken("%s was notified of a waiter, but no one was waiting", h.name)
	}
}

// mayBeSignaledByLocked reports whether u's call explains why Contended was closed.
func (h *hold) mayBeSignaledByLocked(u *user) bool {
	// TryWrite counts because it may hold the door briefly.
	countsAsWaiter := u.queues() || u.call.name == "Briefly" || u.call.name == "TryWrite"
	started := u.called > 0
	if !h.conflicts(u) || !countsAsWaiter || !started {
		return false
	}

	overlapped := u.ended == 0 || u.ended >= h.began
	mayHaveLeftKey := u.isAffectedLocked()
	return overlapped || mayHaveLeftKey
}

// checkNoSignal checks that Contended has missed no waiter by the time the holder releases the
// lock. It applies only if all messages must have arrived by then.
func (h *hold) checkNoSignal(release *event) {
	h.mu.Lock()
	defer h.mu.Unlock()

	mayHaveOvertakenMessage := release.moved || h.worst >= idle
	if mayHaveOvertakenMessage || h.disturbed || delayed {
		return
	}
	h.checkWaitersLocked(0)
}

// checkWaitersLocked checks a holder that has called Contended.
//
// Guarantee: Contended is closed when a conflicting caller waits. That may take until limit has
// passed since the last fault.
func (h *hold) checkWaitersLocked(limit time.Duration) {
	awaitsSignal := h.contended != nil && !syncutil.Closed(h.contended)
	if !awaitsSignal {
		return
	}

	holderLostKey := h.removalLocked() != nil
	waiterMayHaveLostKey := slices.ContainsFunc(h.taken, func(t taken) bool {
		return time.Since(t.at) <= h.noticeLocked()+limit
	})
	if holderLostKey || waiterMayHaveLostKey {
		return
	}

	for _, u := range h.users {
		waited := min(time.Since(u.since), time.Since(h.watchedSince), time.Since(h.calm))
		if h.conflicts(u) && u.isWaitingLocked() && waited >= limit {
			h.contended = nil // report it only in this step
			h.broken("%s was not notified that %s has been waiting for %v", h.name, u.name, waited)
		}
	}
}
