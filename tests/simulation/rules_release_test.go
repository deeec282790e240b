package simulation

import (
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

// An unlockCall is a call to Unlock that has returned.
type unlockCall struct {
	began   time.Time
	wasHeld bool // what Held reported just before the call
	err     error
}

// checkUnlockConfirmed checks that Unlock returns nil only after etcd has confirmed the release.
// The key must be gone, unless other readers share it.
func (u *user) checkUnlockConfirmed(h *hold, c unlockCall) {
	released := c.wasHeld && c.err == nil
	if !released || !h.exists() {
		return
	}

	if u.sharesReaderKey(h, c.began) {
		return
	}
	u.broken("client %s released %s, but the key still exists", u.client.name, h.lock.name)
}

// checkUnlockReportsLoss checks that Unlock fails if the lock was lost. Once the simulation has
// settled, that includes an external write that the holder had not noticed yet.
func (u *user) checkUnlockReportsLoss(h *hold, c unlockCall) {
	if c.err != nil {
		return
	}
	if !c.wasHeld {
		u.broken("client %s released %s without an error after losing it", u.client.name, h.lock.name)
		return
	}

	takenAwayBeforeCall := h.excused && h.ended.Before(c.began)
	if !takenAwayBeforeCall || !u.settled() {
		return
	}

	tooSoonToNotice := c.began.Sub(h.ended) <= u.noticeTime()
	leftKeyToOtherReaders := tooSoonToNotice && u.sharesReaderKey(h, c.began)
	if u.exempt(unnoticedReader, leftKeyToOtherReaders) {
		return
	}

	mayHaveResent := u.gentle || u.lagging
	if u.exempt(resentRelease, mayHaveResent) {
		return
	}

	u.broken("client %s released %s without an error after an operator took it away", u.client.name, h.lock.name)
}

// checkUnlockInventsNoLoss checks that Unlock doesn't return ErrLost for a lock that was still
// held. It applies once the simulation has settled.
func (u *user) checkUnlockInventsNoLoss(h *hold, c unlockCall) {
	discoveredLoss := c.wasHeld && errors.Is(c.err, locker.ErrLost)
	if !discoveredLoss || !u.settled() {
		return
	}

	removedByCall := h.ended.After(c.began) && !h.lock.takenAway(c.began)
	if removedByCall || h.exists() {
		u.broken("client %s released %s, but got the error %v", u.client.name, h.lock.name, c.err)
	}
}

// checkUnlockNeedsLock calls Unlock with the quit channel of a failed acquisition, as a defer
// statement would, and checks that it leaves the lock's holder alone. It locks u.mu.
func (u *user) checkUnlockNeedsLock(name string, quit chan bool) {
	if quit == nil {
		return // that would mean any holder in the client
	}

	if err := u.client.Unlock(name, quit); err == nil {
		u.fail("client %s released %s with the quit channel of a failed call", u.client.name, name)
	}
}

// sharesReaderKey reports whether h is a reader whose key may outlast its release, because other
// readers in u's client hold the key, are releasing it, or are about to join it. began is when the
// release was called. It counts an exemption.
func (u *user) sharesReaderKey(h *hold, began time.Time) bool {
	if !isReader(h.lock.name) {
		return false
	}

	others := h.otherReaders()
	admitsReaders := !u.writerBlocksJoining(h, others)
	othersJoining := admitsReaders && u.reading[h.client] > 0
	othersHolding := slices.ContainsFunc(others, func(other *hold) bool { return other.released.IsZero() })
	if othersHolding || othersJoining {
		return true
	}

	otherEndedByClose := !u.client.open() && slices.ContainsFunc(others, func(other *hold) bool {
		return !other.released.Before(u.client.closing) && !other.released.Before(began)
	})
	return u.exempt(closedReader, otherEndedByClose)
}

// otherReaders returns the other holds, past and current, that have h's key and token.
func (h *hold) otherReaders() []*hold {
	var others []*hold
	for _, v := range h.lock.versions { // a restore may have brought the key back as another version
		for _, other := range v.holds {
			if v.revision == h.revision && other != h {
				others = append(others, other)
			}
		}
	}
	return others
}

// writerBlocksJoining reports whether new readers must not join the key that h shares with others,
// because a writer holds the door.
//
// That is enforced only after the writer has been there for a moment in a settled simulation,
// because the client may not know of it sooner. The key must have been held for a moment too,
// because readers that waited for the first one's attempt share its result.
func (s *simulation) writerBlocksJoining(h *hold, others []*hold) bool {
	const moment = 100 * time.Millisecond

	v := s.lock(door).current
	writerAtDoor := v != nil && strings.HasPrefix(v.value, writes)
	if !writerAtDoor || !s.settled() {
		return false
	}

	keyHeldFor := time.Since(h.from)
	for _, other := range others {
		keyHeldFor = max(keyHeldFor, time.Since(other.from))
	}
	return time.Since(v.began) > moment && keyHeldFor > moment
}

// checkIgnoredQuit checks that a send on a quit channel blocks only if its lock is no longer held.
// It locks u.mu.
func (u *user) checkIgnoredQuit(h *hold, r locker.Report) {
	if stillHeld := r.Cause() == nil; stillHeld {
		u.fail("client %s did not receive from the quit channel of %s", u.client.name, h.lock.name)
	}
}

// checkIgnoredSharedQuit checks that a send on a shared quit channel blocks only if none of its
// locks is still held. It locks u.mu.
func (u *user) checkIgnoredSharedQuit(reports []locker.Report) {
	if slices.ContainsFunc(reports, locker.Report.Held) {
		u.fail("client %s did not receive from a quit channel that its locks share", u.client.name)
	}
}

// checkQuitReleasedOne checks that if several locks share a quit channel, each value releases one
// of them. It locks u.mu.
func (u *user) checkQuitReleasedOne(reports []locker.Report) {
	var released, lost int
	for _, r := range reports {
		switch cause := r.Cause(); {
		case errors.Is(cause, locker.ErrReleased):
			released++
		case cause != nil:
			lost++
		}
	}

	wentToLostLock := released == 0 && lost > 0
	if released != 1 && !wentToLostLock {
		u.fail("client %s released %d of %d locks for one value on their shared quit channel",
			u.client.name, released, len(reports))
	}
}
