package simulation

import "time"

const (
	// warning is the minimum notice that a holder gets of a loss before its key changes in etcd.
	warning = 200 * time.Millisecond

	// maxIdle is how long a lock may have no holder while a client with a fault-free connection is
	// waiting for it.
	maxIdle = 3 * time.Second
)

// checkWarned checks that the holders of v learned of the loss before the key changed. It does
// nothing while v is the current version.
func (s *simulation) checkWarned(v *version) {
	for _, h := range v.holds {
		if h == v.hold || h.to.IsZero() {
			s.checkWarnedHold(h, v)
		}
	}
}

// checkWarnedHold checks that h ended before v did, and at least [warning] earlier if the lock was
// lost, unless an external writer removed v.
func (s *simulation) checkWarnedHold(h *hold, v *version) {
	switch {
	case v.excused || v.ended.IsZero():
	case h.to.IsZero() && !s.unless(unseenElection, v.ended.Before(s.misledUntil)):
		v.excused = true
	case h.to.IsZero():
		s.broken("client %s believes that it holds %s with token %d, but the key has changed", h.client, h.lock.name, v.revision)
	case h.lost && v.ended.Sub(h.to) < warning && s.unless(delayedNotice, delayed && v.ended.Sub(h.to) > warning-10*time.Millisecond):
		s.broken("client %s learned that it had lost %s only %v before the key changed", h.client, h.lock.name, v.ended.Sub(h.to))
	}
}

// checkLossNoticed checks that a holder notices when an external writer deletes or replaces its
// key: immediately if it had held the lock for a third of the TTL, and otherwise within a third of
// the TTL. Both limits are extended by [grace] and the slack.
func (s *simulation) checkLossNoticed(l *lockState) {
	for _, h := range l.holds {
		if h.ended.IsZero() {
			continue
		}
		most := s.ttl/3 + grace
		if h.ended.Sub(h.from) > most {
			most = grace
		}
		if unnoticed := min(time.Since(h.ended), time.Since(s.calmAt)); unnoticed > most+s.slack() {
			s.broken("client %s has not noticed that %s was taken away %v ago", h.client, l.name, unnoticed)
		}
	}
}

// checkRestored checks that no client still believes that it holds a lock that a restore discarded.
// It locks s.mu.
func (s *simulation) checkRestored() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, l := range s.locks {
		for _, h := range l.holds {
			if h.excused && !h.ended.After(s.restoredAt) && s.unless(restoredOwnKey, l.now != nil && s.owners[l.now.lease] == h.client) {
				s.broken("client %s still believes that it holds %s, which it acquired before the backup was restored", h.client, l.name)
			}
		}
	}
}
