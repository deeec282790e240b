package simulation

import "time"

// The rules in this file apply once the simulation has settled, and add the slack to their limits.

const (
	// maxIdle is how long a lock may have no holder while a client with a fault-free connection is
	// waiting for it.
	maxIdle = 3 * time.Second

	// A caller may take handoffRoundTrips to learn that it holds a lock, or minHandoffLimit if that
	// is longer. A waiter that misses its handoff needs a round trip each to start a watch, try
	// another slot, wait for a lane and read the slots. The event and the delays under -delays take
	// two more.
	handoffRoundTrips = 6
	minHandoffLimit   = 300 * time.Millisecond
)

// checkFree checks that a lock is only briefly free when there is no handoff: a waiter must acquire
// it within the limit.
func (s *simulation) checkFree(l *lockState, limit time.Duration) {
	if l.name == slotQueue {
		return // it has no key
	}

	free := min(time.Since(l.changedAt), s.settledFor())
	freeAndAwaitedFor := func(d time.Duration) bool {
		return free > d && waitedSince(s.waitersFor(l), time.Now().Add(-d))
	}
	oneTurn := limit + s.slack()
	if !freeAndAwaitedFor(oneTurn) {
		return
	}

	if s.exemptAsBlocked(l, oneTurn) {
		return
	}

	if isSlot(l.name) {
		twoTurns := 2*limit + s.slack()
		mayAwaitTurn := !freeAndAwaitedFor(twoTurns) || s.exemptAsBlocked(l, twoTurns)
		if s.exempt(slotsInTurn, mayAwaitTurn) {
			return
		}
	}

	s.broken("%s has been free for %v while a client waited for it", l.name, free)
}

// checkIdle checks that clients that keep giving up don't starve the others: a lock must not go
// without a holder for longer than [maxIdle] while a steady client is waiting.
func (s *simulation) checkIdle(l *lockState) {
	idle := min(time.Since(l.idleSince), time.Since(l.stoppedAt))
	if len(l.holds) > 0 || l.stopping > 0 || idle <= maxIdle {
		return
	}
	if l.name == slotQueue || l.current.isDetached() {
		return // neither has a holder in the model
	}

	// The door has no holder while a writer waits for readers to leave.
	idle = min(idle, s.settledFor(), s.noReadersFor(l))
	limit := maxIdle + s.slack()
	for u, since := range s.waitersFor(l) {
		starved := min(idle, time.Since(since))
		if !u.client.steady || starved <= limit {
			continue
		}

		if s.exemptAsBlocked(l, limit) {
			continue
		}
		s.broken("%s had no holder for %v while client %s was waiting for it", l.name, starved, u.client.name)
		return
	}
}

// exemptAsBlocked reports whether something that the model can't see may have kept the waiters from
// l during the period that ends now.
func (s *simulation) exemptAsBlocked(l *lockState, period time.Duration) bool {
	inDoAll := l.doAlls > 0
	if s.exempt(heldByDoAll, inDoAll) {
		return true
	}

	if s.exempt(unnoticedLoss, l.lossUnnoticed()) {
		return true
	}

	if s.exempt(restoredWaiter, s.wentToRevivedWaiter(l.current)) {
		return true
	}

	unblockedFor := min(time.Since(l.blockedAt), time.Since(s.queueOf(l).blockedAt))
	justUnblocked := unblockedFor <= period
	return s.exempt(smallerWaiter, justUnblocked)
}

// checkAcquiredPromptly checks that a caller learns promptly that etcd has given it a lock.
func (u *user) checkAcquiredPromptly(h *hold) {
	l := h.lock
	alreadyGone := l.current != h.version
	if !u.settled() || alreadyGone {
		return
	}
	if h.joined {
		return // the key was written for an earlier reader
	}

	// A writer has to wait for the last reader to leave, and a client that has lost the lock must
	// notice that before it can hold the lock again.
	took := min(time.Since(h.began), u.noReadersFor(l), time.Since(l.lostAt[h.client]))
	limit := max(minHandoffLimit, handoffRoundTrips*u.client.roundTrip()) + u.slack()
	if took <= limit {
		return
	}

	inDoAll := l.doAlls > 0
	if u.exempt(heldByDoAll, inDoAll) {
		return
	}
	u.broken("client %s took %v to learn that it holds %s", h.client, took, l.name)
}
