package simulation

import (
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// checkKept checks that a closing client keeps a lock until its holder has stopped, so that the
// next holder can't overlap it. Until the simulation has settled, the client may lose its lease
// instead, but it must log that.
func (u *user) checkKept(h *hold) {
	if h.excused || h.lasted(h.keptUntil) {
		return
	}

	loggedLoss := !u.client.lostAt.Before(u.client.closing)
	endedSettled := u.settledFor() > time.Since(h.ended)
	if loggedLoss && !endedSettled {
		return
	}

	misledByDeposedLeader := h.ended.Before(u.misledUntil)
	if u.exempt(unseenElection, misledByDeposedLeader) {
		return
	}
	u.broken("client %s is closing, and let go of %s %v before its holder had stopped",
		h.client, h.lock.name, h.keptUntil.Sub(h.ended))
}

// checkReleaseAwaited checks that when a closing client has kept a lock for its holder, Do and
// Unlock return only once the key is gone, because the program may exit next. It applies while etcd
// is reliable.
func (u *user) checkReleaseAwaited(h *hold, began time.Time) {
	finishedWhileKept := !h.keptUntil.Before(began)
	if !finishedWhileKept || !h.exists() || !u.client.closedCalmly {
		return
	}

	stillReading := func(other *hold) bool { return other.released.IsZero() }
	if slices.ContainsFunc(h.otherReaders(), stillReading) {
		return // the last reader waits for the release
	}
	u.broken("client %s is closing, and a call returned before it had released %s", h.client, h.lock.name)
}

// checkQuietClose checks that Close succeeds in a quiet seed. It locks s.mu.
func (s *simulation) checkQuietClose(c *client, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.quiet || err == nil {
		return
	}

	limit := c.closeCalledAt.Add(s.timeout)
	stoppedNearLimit := c.stoppedAt.Sub(limit).Abs() < grace+s.slack()
	if s.exempt(lateCallback, stoppedNearLimit && errors.Is(err, locker.ErrNoAnswer)) {
		return
	}
	s.broken("client %s: Close failed although etcd is responding: %v", c.name, err)
}
