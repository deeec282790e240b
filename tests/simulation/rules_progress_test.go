package simulation

import "time"

// checkFree checks that a lock has not been free for longer than most, plus the slack, while a user
// was waiting for it. It applies only once the simulation has settled.
func (s *simulation) checkFree(l *lockState, most time.Duration) {
	free := min(time.Since(l.since), s.settledFor())
	exceeds := func(most time.Duration) bool {
		return free > most+s.slack() && waitedSince(s.waitersFor(l), time.Now().Add(-most-s.slack()))
	}
	if l.name == slotQueue || !exceeds(most) {
		return
	}
	if s.unblocked(l, most+s.slack()) && s.unless(slotsInTurn, isSlot(l.name) && !(exceeds(2*most) && s.unblocked(l, 2*most+s.slack()))) {
		s.broken("%s has been free for %v while a client waited for it", l.name, free)
	}
}

// checkIdle checks that clients that keep giving up don't starve the others: once the simulation
// has settled, a lock must not go without a holder for longer than [maxIdle], plus the slack, while
// a steady client is waiting. idle is how long the lock has had no holder.
//
// A detached lock has no holder in the model, and the door has none while a writer waits for
// readers to leave.
func (s *simulation) checkIdle(l *lockState, idle time.Duration) {
	if l.name == slotQueue || l.now.isDetached() {
		return
	}
	idle, most := min(idle, s.settledFor(), s.noReadersFor(l)), maxIdle+s.slack()
	for u, since := range s.waitersFor(l) {
		if waited := time.Since(since); u.client.steady && min(idle, waited) > most && s.unblocked(l, most) {
			s.broken("%s had no holder for %v while client %s was waiting for it", l.name, min(idle, waited), u.client.name)
			return
		}
	}
}

// unblocked reports whether nothing that the model can't see has kept waiters from l for the
// duration d.
func (s *simulation) unblocked(l *lockState, d time.Duration) bool {
	return s.unless(heldByDoAll, l.grouped > 0) && s.unless(unnoticedLoss, l.lossUnnoticed()) &&
		s.unless(restoredWaiter, l.now != nil && l.now.hold == nil && s.revived[l.now.value]) &&
		s.unless(smallerWaiter, min(time.Since(l.parted), time.Since(s.queueOf(l).parted)) <= d)
}
