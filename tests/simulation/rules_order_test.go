package simulation

import (
	"strings"
	"time"
)

// checkHandoff checks that a detached lock is handed off only to the first waiter. An external
// write is excused.
func (s *simulation) checkHandoff(l *lockState) {
	v := l.now
	if v.previous.excused {
		return
	}
	s.outcomes["Release: handed to a waiter"]++
	left := l.left[v.lease]
	if left.removed != v.revision {
		s.broken("the detached lock %s went to client %s, which was not waiting", l.name, s.owners[v.lease])
	}
	for lease, entered := range l.queue {
		if entered < left.entered && s.unless(restoredQueue, time.Since(s.restoredAt) < timeout) {
			s.broken("the detached lock %s went to client %s ahead of client %s", l.name, s.owners[v.lease], s.owners[lease])
		}
	}
}

// checkOrder checks that the put that created l.now respects the queue: a lock is handed off only
// to a client whose entry is deleted in the same commit, and no client gets it ahead of one that
// has waited longer.
//
// Except for a slot, the previous holder's own entry doesn't count, because a client moves to the
// back of the queue after its turn. A try-lock may jump the queue for a lock, but not for a slot.
func (s *simulation) checkOrder(l *lockState) {
	v, owner, before := l.now, s.owners[l.now.lease], ""
	if v.previous != nil {
		before = s.owners[v.previous.lease]
	}
	if owner == "" { // an operator wrote the key
		return
	}
	q, slot := s.queueOf(l), isSlot(l.name)
	left := q.left[v.lease]
	queued := left.removed == v.revision
	if before != "" && before != owner && !queued {
		s.broken("client %s handed off %s to client %s, which was not waiting for it", before, l.name, owner)
	}
	if strings.HasSuffix(v.value, impatient) && !slot { // even if its client's entry is on its way out
		return
	}
	for lease, entered := range q.queue {
		waits := s.owners[lease]
		if (entered < left.entered || !queued) && waits != owner && (waits != before || slot) &&
			s.unless(rewrittenKey, before == owner && v.previous.hold == nil) &&
			s.unless(rejectedRelease, before == owner && s.rotatedAt.After(v.previous.began)) &&
			s.unless(abandonedEntry, waits == before && !q.awaitedBy(waits, time.Now().Add(-grace), time.Now())) &&
			s.unless(unknownEntry, waits == before && !s.acked[entered]) &&
			s.unless(restoredQueue, time.Since(s.restoredAt) < timeout) {
			s.broken("client %s got %s ahead of client %s, which had waited longer", owner, l.name, waits)
		}
	}
}
