package simulation

import "time"

// The rules in this file apply to the commit that has just written a lock's current version, even
// during the storm.

// checkHandoff checks that a release hands the lock only to a waiter, and in a single transaction
// that also deletes the waiter's queue entry.
func (s *simulation) checkHandoff(l *lockState) {
	v := l.current
	from, to := s.ownerOf(v.previous), s.ownerOf(v)
	betweenClients := from != "" && to != "" && from != to
	if betweenClients && !s.queueOf(l).dequeuedFor(v) {
		s.broken("client %s handed off %s to client %s, which was not waiting for it", from, l.name, to)
	}
}

// checkOrder checks that clients acquire a lock in FIFO order: none gets it ahead of one that has
// waited longer.
func (s *simulation) checkOrder(l *lockState) {
	v := l.current
	owner := s.ownerOf(v)
	if owner == "" {
		return // an operator wrote the key
	}

	// A try-lock may jump the queue for a lock, even if its client's entry is on its way out.
	mayJumpQueue := isTry(v.value) && !isSlot(l.name)
	if mayJumpQueue {
		return
	}

	q := s.queueOf(l)
	for lease, entered := range q.queue {
		waiter := s.owners[lease]
		waitedLonger := !q.dequeuedFor(v) || entered < q.left[v.lease].entered
		if waiter == owner || !waitedLonger {
			continue
		}

		// A client moves to the back of a lock's queue after its turn.
		justHadTurn := waiter == s.ownerOf(v.previous) && !isSlot(l.name)
		if justHadTurn {
			continue
		}

		if s.exemptFromOrder(l, waiter, entered) {
			continue
		}
		s.broken("client %s got %s ahead of client %s, which had waited longer", owner, l.name, waiter)
	}
}

// exemptFromOrder reports whether an exemption lets the new owner of l overtake a waiter, whose
// queue entry was created at the revision entered.
func (s *simulation) exemptFromOrder(l *lockState, waiter string, entered int64) bool {
	previous := l.current.previous
	keptLock := s.ownerOf(previous) == s.ownerOf(l.current)
	skippedOwnEntry := s.ownerOf(previous) == waiter

	rewroteUnclaimedKey := keptLock && !previous.claimed()
	if s.exempt(rewrittenKey, rewroteUnclaimedKey) {
		return true
	}

	keptThroughPasswordChange := keptLock && s.rotatedAt.After(previous.began)
	if s.exempt(rejectedRelease, keptThroughPasswordChange) {
		return true
	}

	now := time.Now()
	ownWaitersGaveUp := skippedOwnEntry && !s.queueOf(l).awaitedBy(waiter, now.Add(-grace), now)
	if s.exempt(abandonedEntry, ownWaitersGaveUp) {
		return true
	}

	ownEntryUnacknowledged := skippedOwnEntry && !s.acked[entered]
	if s.exempt(unknownEntry, ownEntryUnacknowledged) {
		return true
	}

	return s.exempt(restoredQueue, s.justRestored())
}

// checkDetachedHandoff checks that Release hands a detached lock only to the first waiter.
func (s *simulation) checkDetachedHandoff(l *lockState) {
	v := l.current
	if v.previous.excused {
		return // an operator wrote the key
	}
	s.outcomes["Release: handed to a waiter"]++

	if !l.dequeuedFor(v) {
		s.broken("the detached lock %s went to client %s, which was not waiting", l.name, s.ownerOf(v))
	}

	for lease, entered := range l.queue {
		waitedLonger := entered < l.left[v.lease].entered
		if !waitedLonger {
			continue
		}

		if s.exempt(restoredQueue, s.justRestored()) {
			continue
		}
		s.broken("the detached lock %s went to client %s ahead of client %s", l.name, s.ownerOf(v), s.owners[lease])
	}
}

// justRestored reports whether a call from before the last restore may still be running.
func (s *simulation) justRestored() bool { return time.Since(s.restoredAt) < s.timeout }
