package explore

import (
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// yielding is the use of a holder that releases the lock early if another caller is waiting.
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
		release := u.add(&event{text: u.name + " releases the lock", client: number(u.client.name), turn: ends})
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

// conflicts reports whether another user's call has to wait for this hold.
func (h *hold) conflicts(u *user) bool { return u != h.user && !(h.reads() && u.reads()) }

// checkSignal checks that Contended was closed for a reason. A caller that has returned may have
// left a key behind only if a fault affected it or a restore brought the key back.
func (h *hold) checkSignal() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.note("%s is told of a waiter", h.name)
	explains := func(u *user) bool {
		queues := u.waits && !u.polls || u.call.name == "Briefly" || u.call.name == "TryWrite" // which may hold the door briefly
		return h.conflicts(u) && queues && u.called > 0 && (u.ended == 0 || u.ended >= h.began || u.isAffected())
	}
	if !slices.ContainsFunc(h.users, explains) && len(h.taken) == 0 && h.restores == 0 && !h.isAffected() {
		h.broken("%s was notified of a waiter, but no one was waiting", h.name)
	}
}

// checkNoSignal checks that no waiter was missed by the time that all messages have arrived.
func (h *hold) checkNoSignal(release *event) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !release.moved && h.worst < idle && !h.disturbed && !delayed {
		h.checkWaiters(0)
	}
}

// checkWaiters checks that Contended is closed once a caller has waited this long without any
// fault. The caller must hold mu.
func (h *hold) checkWaiters(most time.Duration) {
	unnoticed := func(t taken) bool { return time.Since(t.at) <= h.notice()+most } // it may have been the waiter's key
	if h.contended == nil || syncutil.Closed(h.contended) || h.wasTaken() != nil || slices.ContainsFunc(h.taken, unnoticed) {
		return
	}
	for _, u := range h.users {
		if waited := min(time.Since(u.since), time.Since(h.watchedSince), time.Since(h.calm)); h.conflicts(u) && u.isWaiting() && waited >= most {
			h.contended = nil
			h.broken("%s was not notified that %s has been waiting for %v", h.name, u.name, waited)
		}
	}
}
