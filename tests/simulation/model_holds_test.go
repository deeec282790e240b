package simulation

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A hold is a period during which a client believes that it holds a lock.
type hold struct {
	*version
	lock   *lockState
	client string
	from   time.Time
	to     time.Time // zero while the client still believes that it holds the lock
	lost   bool      // the hold ended with ErrLost
	ctx    bool      // the callback's context is done, but the lock is held until it returns

	releasing bool      // a user is about to release the lock, and the client may still hold it
	released  time.Time // when the call that released the lock returned
}

// beginHold records that u acquired a lock. done is closed when the client learns that it no longer
// holds the lock, and cause returns the reason. beginHold locks s.mu.
//
// It checks that:
//   - etcd stored this value at the token's revision.
//   - The token is higher than all earlier ones, and no one else holds the lock. Readers in one
//     client may share a key and its token, and a version that an external writer removed is
//     excused.
//   - Once the simulation has settled, the caller learned of the acquisition promptly. This does
//     not apply to a reader that joins an existing key. A writer's time counts only from when the
//     last reader left. A client that has lost the lock must notice that before it can hold the
//     lock again, so its time counts from when it noticed.
func (s *simulation) beginHold(u *user, name, value string, token int64, done <-chan struct{}, cause func() error) *hold {
	s.mu.Lock()
	defer s.mu.Unlock()
	l := s.lock(name)
	if strings.HasPrefix(name, readers) {
		s.reading[u.client.name]--
	}
	s.note("client %s holds %s as %s with token %d", u.client.name, name, value, token)
	v := l.version(value, token)
	if v == nil {
		s.broken("client %s holds %s as %s with token %d, but etcd never stored that", u.client.name, name, value, token)
		return &hold{version: &version{excused: true, ended: time.Now()}, lock: l, to: time.Now()}
	}
	h := &hold{version: v, lock: l, client: u.client.name, from: time.Now()}
	sharesKey := strings.HasPrefix(name, readers) && v.hold != nil && v.hold.client == h.client
	v.hold, v.holds = h, append(v.holds, h)
	if (token < l.token || token == l.token && !sharesKey) && !h.excused {
		s.broken("client %s holds %s with token %d, but token %d was already issued", h.client, name, token, l.token)
	}
	for _, other := range l.holds {
		if !other.excused && !h.excused && !(sharesKey && other.version == v) {
			s.broken("clients %s and %s both hold %s, with tokens %d and %d", other.client, h.client, name, other.revision, token)
		}
	}
	s.checkRWExclusion(h)
	if idle := time.Since(l.idle); len(l.holds) == 0 && idle > maxIdle {
		s.checkIdle(l, idle)
	}
	// A waiter that misses its handoff needs a round trip each to start a watch, try another slot,
	// wait for a lane and read the slots. The event and the delays under -delays take two more.
	most := max(300*time.Millisecond, 6*2*u.client.latency) + s.slack()
	took := min(time.Since(h.began), s.noReadersFor(l), time.Since(l.lost[h.client]))
	if took > most && s.settled() && l.now == h.version && !sharesKey && s.unless(heldByDoAll, l.grouped > 0) {
		s.broken("client %s took %v to learn that it holds %s", h.client, took, name)
	}
	if l.last != h.client {
		s.handoffs++
	}
	l.last, l.holds = h.client, append(l.holds, h)
	if !h.excused {
		l.token = token
	}
	if err := cause(); err != nil {
		s.end(h, err)
	}
	s.checkWarned(h.version)
	go func() {
		<-done
		s.mu.Lock()
		defer s.mu.Unlock()
		s.end(h, cause())
	}()
	return h
}

// beginRelease ends h because its user is about to release the lock.
func (s *simulation) beginRelease(h *hold) {
	s.end(h, locker.ErrReleased)
	h.releasing = true
}

// endRelease records that the calls that released these locks have returned. It locks s.mu.
func (s *simulation) endRelease(holds ...*hold) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, h := range holds {
		h.releasing, h.released = false, time.Now()
	}
}

// end records that the client no longer believes in h. Once the simulation has settled, losing a
// lock is a violation unless an external writer removed its key. If h has already ended because its
// callback's context was done, a second call records that the callback has returned.
func (s *simulation) end(h *hold, cause error) {
	if !h.to.IsZero() {
		if h.ctx { // the callback is returning
			h.ctx, h.to, h.lock.idle = false, time.Now(), time.Now()
			h.lock.returning--
		}
		return
	}
	h.to, h.lost = time.Now(), errors.Is(cause, locker.ErrLost)
	if h.ctx = !h.lost && (errors.Is(cause, context.DeadlineExceeded) || errors.Is(cause, context.Canceled)); h.ctx {
		h.lock.returning++
	}
	s.note("client %s no longer holds %s: %v", h.client, h.lock.name, cause)
	h.lock.holds = slices.DeleteFunc(h.lock.holds, func(o *hold) bool { return o == h })
	h.version.hold = h
	for _, other := range h.version.holds {
		if other.to.IsZero() {
			h.version.hold = other
		}
	}
	h.lock.idle = time.Now()
	if h.lost {
		h.lock.lost[h.client] = time.Now()
	}
	if h.lost && s.settled() && !h.excused {
		s.broken("client %s lost %s although no fault explains it: %v", h.client, h.lock.name, cause)
	}
}

// heldBy reports whether the client believed that it held the lock at any time since then, counting
// the time until its release returned.
func (l *lockState) heldBy(client string, then time.Time) bool {
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		h := v.hold
		return h != nil && h.client == client && (h.to.IsZero() || !h.to.Before(then) || h.ctx || h.releasing || !h.released.Before(then))
	})
}

// lossUnnoticed reports whether, at any time since the key last changed, a client believed that it
// held a version that an external writer had removed. The other goroutines in that client keep
// waiting until the holder notices.
func (l *lockState) lossUnnoticed() bool {
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		return v.excused && v.hold != nil && (v.hold.to.IsZero() || !v.hold.to.Before(l.since))
	})
}
