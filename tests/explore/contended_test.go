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
			u.returned(false, r.Err)
			return
		}
		h, contended := u.begin(r, lock), r.Contended()
		u.mu.Lock()
		h.contended, h.watchedSince = contended, time.Now()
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
		u.returned(true, r.Unlock())
	}
}

// conflicts reports whether u is another user whose call has to wait for h.
func (h *hold) conflicts(u *user) bool { return u != h.user && !(h.reads() && u.reads()) }

// checkSignal checks that Contended was closed because a conflicting caller was waiting. A caller
// that has already returned counts only if a fault affected it, since it may have left a key
// behind. A spurious signal is excused after an external write or a restore, or if a fault affected
// the holder itself.
func (h *hold) checkSignal() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.note("%s is told of a waiter", h.name)
	explains := func(u *user) bool {
		// TryWrite counts because it may hold the door briefly.
		queues := u.waits && !u.polls || u.call.name == "Briefly" || u.call.name == "TryWrite"
		return h.conflicts(u) && queues && u.called > 0 && (u.ended == 0 || u.ended >= h.began || u.isAffectedLocked())
	}
	if !slices.ContainsFunc(h.users, explains) && len(h.taken) == 0 && h.restores == 0 && !h.isAffectedLocked() {
		h.broken("%s was notified of a waiter, but no one was waiting", h.name)
	}
}

// checkNoSignal checks that Contended has missed no waiter by the time the holder releases the
// lock. It applies only if all messages must have arrived by then: no choice moved the release or
// delayed a message past it, and there were no disturbances or injected delays.
func (h *hold) checkNoSignal(release *event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !release.moved && h.worst < idle && !h.disturbed && !delayed {
		h.checkWaitersLocked(0)
	}
}

// checkWaitersLocked checks that Contended is closed once a conflicting caller has waited for the
// duration most since the last fault. It is skipped if an external writer removed the holder's key,
// or recently removed any key. The caller must hold mu.
func (h *hold) checkWaitersLocked(most time.Duration) {
	// The removed key may have been the waiter's.
	unnoticed := func(t taken) bool { return time.Since(t.at) <= h.noticeLocked()+most }
	if h.contended == nil || syncutil.Closed(h.contended) || h.removalLocked() != nil || slices.ContainsFunc(h.taken, unnoticed) {
		return
	}
	for _, u := range h.users {
		if waited := min(time.Since(u.since), time.Since(h.watchedSince), time.Since(h.calm)); h.conflicts(u) && u.isWaitingLocked() && waited >= most {
			h.contended = nil
			h.broken("%s was not notified that %s has been waiting for %v", h.name, u.name, waited)
		}
	}
}
