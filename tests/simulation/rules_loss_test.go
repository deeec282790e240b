package simulation

import (
	"time"

	"github.com/PumpkinSeed/locker"
)

const (
	// warning is the minimum notice that a holder gets of a loss before its key changes in etcd.
	warning = 200 * time.Millisecond

	// maxNoticeDelay is how much of the warning injected pauses can use up; see [delayedNotice].
	maxNoticeDelay = 10 * time.Millisecond
)

// checkLossExplained checks that locks survive the faults of the calm, such as an etcd leader
// failover or a lagging member. Once the simulation has settled, a client may lose a lock only if
// an external writer has removed its key.
func (s *simulation) checkLossExplained(h *hold, cause error) {
	if s.settled() && !h.excused {
		s.broken("client %s lost %s although no fault explains it: %v", h.client, h.lock.name, cause)
	}
}

// checkWarned checks that a holder learns of a loss before another client can acquire the lock:
// when v leaves etcd, no client may still believe that it holds v.
func (s *simulation) checkWarned(v *version) {
	if v.exists() {
		return
	}
	if v.excused {
		return // no one can be warned of an external write; see checkLossNoticed
	}

	for _, h := range v.holds {
		if !h.active() {
			s.checkWarnedEarly(h)
			continue
		}

		misledByDeposedLeader := v.ended.Before(s.misledUntil)
		if s.exempt(unseenElection, misledByDeposedLeader) {
			v.excused = true // the other rules treat this loss like an external write
			return
		}
		s.broken("client %s believes that it holds %s with token %d, but the key has changed",
			h.client, h.lock.name, v.revision)
	}
}

// checkWarnedEarly checks that a holder that cannot renew its lease learns of the loss at least
// 200 ms before its key changes. Of the readers that share a key, the last to leave had the least
// notice.
func (s *simulation) checkWarnedEarly(h *hold) {
	lastToLeave := h == h.version.hold
	notice := h.ended.Sub(h.to)
	if !h.lost || !lastToLeave || notice >= warning {
		return
	}

	shortenedByPauses := delayed && notice > warning-maxNoticeDelay
	if s.exempt(delayedNotice, shortenedByPauses) {
		return
	}
	s.broken("client %s learned that it had lost %s only %v before the key changed", h.client, h.lock.name, notice)
}

// checkHeldExpires checks that Held turns false at the lease's deadline, even if the client's timer
// has not fired yet. It reports whether the rule holds, and locks u.mu.
func (u *user) checkHeldExpires(h *hold, r locker.Report) (ok bool) {
	if r.Held() && r.Remaining() == 0 {
		u.fail("client %s believes that it holds %s, but the lease's deadline has passed", u.client.name, h.lock.name)
		return false
	}
	return true
}

// checkLossNoticed checks that a holder finds out within a third of the TTL when an external writer
// deletes or overwrites its key. One that has already held the lock for that long must find out
// immediately, because its client watches the key by then. Both limits are extended by [grace] and
// the slack, and the storm doesn't count.
func (s *simulation) checkLossNoticed(l *lockState) {
	for _, h := range l.holds {
		if h.exists() {
			continue
		}

		limit := s.noticeTime()
		if heldFor := h.ended.Sub(h.from); heldFor > limit {
			limit = grace
		}

		unnoticed := min(time.Since(h.ended), time.Since(s.calmAt))
		if unnoticed > limit+s.slack() {
			s.broken("client %s has not noticed that %s was taken away %v ago", h.client, l.name, unnoticed)
		}
	}
}

// noticeTime returns how long a holder may take to notice an external write.
func (s *simulation) noticeTime() time.Duration { return s.ttl/3 + grace }

// checkRestored checks that holders find out when a restore has discarded their locks. It is called
// [simulation.restoreNoticeTime] after the restore, and locks s.mu.
func (s *simulation) checkRestored() {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, l := range s.locks {
		for _, h := range l.holds {
			discarded := h.excused && s.restoredSince(h.ended)
			if !discarded {
				continue
			}

			v := l.current
			keyIsBack := v != nil && v.revision == h.revision && v.lease == h.lease
			if s.exempt(restoredOwnKey, keyIsBack) {
				continue
			}
			s.broken("client %s still believes that it holds %s, which it acquired before the backup was restored",
				h.client, l.name)
		}
	}
}

// restoreNoticeTime returns how long a holder may take to notice a restore.
func (s *simulation) restoreNoticeTime() time.Duration {
	const margin = 3 * grace

	// etcd does not respond to auth tokens from before the restore, so a holder finds out only when
	// its lease's deadline passes.
	if s.login {
		return s.ttl + margin
	}
	return s.ttl/3 + margin
}
