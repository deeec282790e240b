package simulation

import (
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A hold is a period during which a client believes that it holds a lock.
type hold struct {
	*version
	lock      *lockState
	client    string
	from      time.Time
	to        time.Time // zero while the client still believes that it holds the lock
	joined    bool      // a reader shares the key that an earlier reader in its client acquired
	lost      bool      // the hold ended with ErrLost
	returning bool      // the callback's context is done, but the lock is held until it returns

	releasing bool      // a user is about to release the lock, and the client may still hold it
	released  time.Time // when the call that released the lock returned
	keptUntil time.Time // how long a closing client had to keep the key; see [user.relyUntil]
}

// active reports whether the client still believes that it holds the lock.
func (h *hold) active() bool { return h.to.IsZero() }

// beginHold records that u acquired a lock, and applies the rules for an acquisition. done is
// closed when the client learns that it no longer holds the lock, and cause returns the reason.
// beginHold locks u.mu.
func (u *user) beginHold(name, value string, token int64, done <-chan struct{}, cause func() error) *hold {
	u.mu.Lock()
	defer u.mu.Unlock()

	l := u.lock(name)
	if isReader(name) {
		u.reading[u.client.name]--
	}
	u.note("client %s holds %s as %s with token %d", u.client.name, name, value, token)

	v := u.checkCommitted(l, value, token)
	if v == nil { // let the user continue with a hold that is already over
		return &hold{version: &version{excused: true, ended: time.Now()}, lock: l, to: time.Now()}
	}
	h := &hold{
		version: v,
		lock:    l,
		client:  u.client.name,
		from:    time.Now(),
		joined:  isReader(name) && v.claimed() && v.hold.client == u.client.name,
	}
	v.hold = h
	v.holds = append(v.holds, h)

	// These rules compare h with the earlier holders, so it must not be among them yet.
	u.checkToken(h)
	u.checkExclusion(h)
	u.checkRWExclusion(h)
	u.checkRWToken(h)
	u.checkIdle(l)
	u.checkAcquiredPromptly(h)
	u.addHolder(h)

	// The lock may be gone by the time that the caller gets it.
	if err := cause(); err != nil {
		u.endHold(h, err)
	}
	u.checkWarned(v)

	go func() {
		<-done
		u.mu.Lock()
		defer u.mu.Unlock()
		u.endHold(h, cause())
	}()
	return h
}

// addHolder adds h to the holders of its lock, and records its fencing token.
func (s *simulation) addHolder(h *hold) {
	l := h.lock
	if l.lastHolder != h.client {
		s.handoffs++
	}
	l.lastHolder = h.client
	l.holds = append(l.holds, h)

	if h.excused {
		return // its token may be out of order
	}
	l.token = h.revision
	switch {
	case isReader(l.name):
		s.readerToken = max(s.readerToken, h.revision)
	case l.name == door:
		s.writerToken = h.revision
	}
}

// beginRelease ends h because its user is about to release the lock.
func (s *simulation) beginRelease(h *hold) {
	s.endHold(h, locker.ErrReleased)
	h.releasing = true
}

// endRelease records that the calls that released these locks have returned. It locks s.mu.
func (s *simulation) endRelease(holds ...*hold) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range holds {
		h.releasing = false
		h.released = time.Now()
	}
}

// endHold records that the client no longer believes in h. If h has already ended because its
// callback's context was done, a second call records that the callback has returned.
func (s *simulation) endHold(h *hold, cause error) {
	l := h.lock
	if h.returning {
		h.returning = false
		h.to = time.Now()
		l.returning--
		l.idleSince = time.Now()
		return
	}
	if !h.active() {
		return
	}

	s.note("client %s no longer holds %s: %v", h.client, l.name, cause)
	h.to = time.Now()
	l.holds = slices.DeleteFunc(l.holds, func(other *hold) bool { return other == h })
	l.idleSince = time.Now()

	// Other readers may still hold the same version.
	h.version.hold = h
	for _, other := range h.version.holds {
		if other.active() {
			h.version.hold = other
		}
	}

	switch {
	case errors.Is(cause, locker.ErrLost):
		h.lost = true
		l.lostAt[h.client] = time.Now()
		s.checkLossExplained(h, cause)
	case isContextErr(cause):
		h.returning = true
		l.returning++
	}
}

// heldBy reports whether the client believed that it held the lock at any time since then, counting
// the time until its release returned.
func (l *lockState) heldBy(client string, then time.Time) bool {
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		h := v.hold
		if h == nil || h.client != client {
			return false
		}
		wasHolding := reaches(h.to, then) || h.returning
		wasReleasing := h.releasing || !h.released.Before(then)
		return wasHolding || wasReleasing
	})
}

// lossUnnoticed reports whether, at any time since the key last changed, a client believed that it
// held a version that an external writer had removed. The other goroutines in that client keep
// waiting until the holder notices.
func (l *lockState) lossUnnoticed() bool {
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		return v.excused && v.claimed() && reaches(v.hold.to, l.changedAt)
	})
}
