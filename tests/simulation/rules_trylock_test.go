package simulation

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
)

// A try-lock is rejected if it fails without an error, which claims that the lock is already held.
// For a TryLock method, that is the error that [user.checkDenial] leaves. Any rejection is accepted
// if a backup was restored during the try-lock.

// checkDenial checks that a TryLock method has an error unless it acquired the lock, and that a
// LockDenied comes alone. It returns r without a LockDenied, for the rules that all try-locks
// share. It locks u.mu.
func (u *user) checkDenial(r locker.Report) locker.Report {
	if (r.Msg == locker.Success) != (r.Err == nil) {
		u.fail("client %s: TryLock returned %s with the error %v", u.client.name, r.Msg, r.Err)
	}

	denied, ok := errors.AsType[locker.LockDenied](r.Err)
	if !ok {
		return r
	}
	if isContextErr(r.Err) || r.Err.Error() != denied.Error() {
		u.fail("client %s: TryLock reported both contention and another error: %v", u.client.name, r.Err)
	}
	r.Err = nil
	return r
}

// maxSilence returns how long a client may reject try-locks after it last heard from etcd.
func (s *simulation) maxSilence() time.Duration { return s.timeout + grace }

// checkTry checks that a try-lock is rejected only if the lock was busy during the call. If etcd
// cannot say whether it was, the result must be an error, which goes to [user.checkFailure]. It
// locks u.mu.
func (u *user) checkTry(name, value string, began time.Time, acquired bool, err error) {
	u.checkFailure(began, err, name)
	silence := began.Sub(u.client.link.Heard())

	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)

	rejected := !acquired && err == nil
	if !rejected || u.restoredAfter(began) {
		return
	}
	if l.heldBy(u.client.name, began) {
		return // the client knows that without asking etcd
	}
	busy := l.wasBusy(began, value)
	if busy && silence <= u.maxSilence() {
		return
	}

	inDoAll := l.doAlls > 0
	if u.exempt(heldByDoAll, inDoAll) {
		return
	}

	if !busy {
		u.broken("client %s was told that %s is held, but the lock was free", u.client.name, name)
		return
	}
	u.broken("client %s was told that %s is held, but has not heard from etcd for %v", u.client.name, name, silence)
}

// checkSlotTry checks that a semaphore rejects a try-lock only if every slot was busy during the
// call, or another caller was waiting for one. Otherwise it is like [user.checkTry]. It locks u.mu.
func (u *user) checkSlotTry(names []string, value string, began time.Time, acquired bool, err error) {
	u.checkFailure(began, err, names...)
	silence := began.Sub(u.client.link.Heard())

	u.mu.Lock()
	defer u.mu.Unlock()

	rejected := !acquired && err == nil
	if !rejected || u.restoredAfter(began) {
		return
	}

	awaited := u.lock(slotQueue).wasBusy(began, value)
	for _, name := range names {
		l := u.lock(name)
		if l.heldBy(u.client.name, began) {
			continue // the client knows that without asking etcd
		}

		busy := awaited || l.wasBusy(began, value)
		switch {
		case !busy:
			u.broken("client %s was told that every slot is held, but %s was free", u.client.name, name)
		case silence > u.maxSilence():
			u.broken("client %s was told that every slot is held, but has not heard from etcd for %v",
				u.client.name, silence)
		}
	}
}

// wasBusy reports whether the lock was held, believed to be held, or waited for at any time since
// then, which justifies rejecting a try-lock that began then. value is that try-lock's own value,
// and a key that has it does not count.
func (l *lockState) wasBusy(then time.Time, value string) bool {
	believedHeld := len(l.holds) > 0 || l.returning > 0 || !l.idleSince.Before(then)
	awaited := len(l.waiting) > 0 || l.leads > 0 || l.hadQueue(then)
	rivalKey := func(v *version) bool { return v.value != value && v.lasted(then) }
	return believedHeld || awaited || slices.ContainsFunc(l.versions, rivalKey)
}

// checkRWRejection checks that the read-write lock rejects only a try-lock, and only if a rival was
// in its way. Once the simulation has settled, a rejection that only a key explains is saved for
// [simulation.checkRejections].
func (u *user) checkRWRejection(c rwCall) {
	const violation = "client %s could not %s, but got no error and nothing was in its way"
	if c.waits {
		u.broken(violation, u.client.name, c.mode)
		return
	}
	if u.restoredAfter(c.began) {
		return
	}

	writer := c.mode == "write"
	if writer && u.doorWasWanted(c.began) {
		return
	}
	if u.keyWasInTheWay(c) {
		if u.settled() {
			u.rejections = append(u.rejections, rejection{rwCall: c, client: u.client.name, ended: time.Now()})
		}
		return
	}

	behindOwnWriter := writer && u.lostUnclaimedDoor(c.began)
	if u.exempt(deletedDoor, behindOwnWriter) {
		return
	}
	u.broken(violation, u.client.name, c.mode)
}

// doorWasWanted reports whether any client was queued for the door since then, or u's own client
// is waiting for the door or believed that it held it.
func (u *user) doorWasWanted(then time.Time) bool {
	l := u.lock(door)
	var anyDeadline time.Time
	return l.hadQueue(then) ||
		l.awaitedBy(u.client.name, time.Now(), anyDeadline) ||
		l.heldBy(u.client.name, then)
}

// keyWasInTheWay reports whether a conflicting key existed during a call. A writer conflicts with
// any key, and a reader with the door, unless another reader holds it.
func (s *simulation) keyWasInTheWay(c rwCall) bool {
	if c.mode == "write" {
		return slices.ContainsFunc(s.rwVersions(), func(v *version) bool { return v.lasted(c.began) })
	}
	return slices.ContainsFunc(s.lock(door).versions, func(v *version) bool {
		return !strings.HasPrefix(v.value, reads) && v.lasted(c.began)
	})
}

// lostUnclaimedDoor reports whether u's client wrote the door less than a timeout before then, and
// an external writer removed it before any caller had acquired it.
func (u *user) lostUnclaimedDoor(then time.Time) bool {
	return slices.ContainsFunc(u.lock(door).versions, func(v *version) bool {
		justWritten := u.ownerOf(v) == u.client.name && then.Sub(v.began) < u.timeout
		return justWritten && v.excused && !v.claimed()
	})
}

// A rejection is a try-lock on the read-write lock that failed without an error.
type rejection struct {
	rwCall
	client string
	ended  time.Time
}

// checkRejections applies [simulation.checkRaceHadWinner] to each rejection two timeouts later,
// when all the calls that overlapped it have returned.
func (s *simulation) checkRejections() {
	due := 2 * s.timeout

	rejected := map[string]bool{}
	for _, r := range s.rejections {
		rejected[r.value] = true
	}

	versions := s.rwVersions()
	for _, r := range s.rejections {
		if age := time.Since(r.ended); age >= due && age <= due+inspectInterval {
			s.checkRaceHadWinner(r, r.rivals(versions), rejected)
		}
	}
}

// checkRaceHadWinner checks that when try-locks race for a free read-write lock, one wins: they
// must not all reject each other. One of the rivals' keys must have been held, removed by an
// external writer, or written by a call whose value is not among the rejected ones.
func (s *simulation) checkRaceHadWinner(r rejection, rivals []*version, rejected map[string]bool) {
	mayHaveWon := func(v *version) bool {
		return v.claimed() || v.excused || !rejected[strings.TrimPrefix(v.value, writes)]
	}
	if slices.ContainsFunc(rivals, mayHaveWon) {
		return
	}

	chainBeganWithHolder := s.tracesToHolder(r, map[string]bool{})
	if s.exempt(chainOfRejection, chainBeganWithHolder) {
		return
	}

	keyWasRewritten := slices.ContainsFunc(rivals, func(v *version) bool {
		return v.previous != nil && v.previous.value == v.value
	})
	if s.exempt(rewrittenCaller, keyWasRewritten) {
		return
	}

	s.broken("client %s could not %s as %s starting at %v, but every caller in its way was also rejected",
		r.client, r.mode, r.value, r.began.Sub(s.start))
}

// rivals returns the versions that took part in the same race as r. The race spans the whole period
// in which the keys that overlapped the call existed.
func (r rejection) rivals(versions []*version) []*version {
	from, to := r.began, r.ended
	for _, v := range versions {
		if !v.overlaps(r.began, r.ended) {
			continue
		}
		if v.began.Before(from) {
			from = v.began
		}
		if v.ended.After(to) {
			to = v.ended
		}
	}

	var rivals []*version
	for _, v := range versions {
		if v.overlaps(from, to) {
			rivals = append(rivals, v)
		}
	}
	return rivals
}

// tracesToHolder reports whether r was blocked by a holder, either directly or through a chain of
// rejected calls whose keys had not been deleted yet. visited has the values of the calls already
// followed, so that calls that only block each other don't count.
func (s *simulation) tracesToHolder(r rejection, visited map[string]bool) bool {
	if visited[r.value] {
		return false
	}
	visited[r.value] = true

	for _, v := range s.rwVersions() {
		value, byWriter := strings.CutPrefix(v.value, writes)
		conflicts := byWriter || r.mode == "write"
		if !conflicts || !v.overlaps(r.began, r.ended) {
			continue
		}
		if v.claimed() {
			return true
		}

		i := slices.IndexFunc(s.rejections, func(other rejection) bool { return other.value == value })
		if i >= 0 && s.tracesToHolder(s.rejections[i], visited) {
			return true
		}
	}
	return false
}

// checkRejections accepts a chain of rejections only if it begins with a holder and has no gap.
func TestCheckRejections(t *testing.T) {
	for _, test := range []struct {
		name      string
		heldUntil time.Duration // in milliseconds; the first rejected call begins at 10
		broken    int
	}{
		{"the chain begins with a holder", 20, 0},
		{"the holder left before the chain began", 5, 4},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				s := newScripted(habits{timeout: shortTimeout})
				at := func(ms time.Duration) time.Time { return s.start.Add(ms * time.Millisecond) }
				put := func(key string, v *version) { s.lock(key).versions = append(s.lock(key).versions, v) }
				put(readers+"holder", &version{value: "holder", began: at(0), ended: at(test.heldUntil), hold: &hold{}})

				// Writers and readers alternate, and each call overlaps only its neighbors.
				for i, value := range []string{"a", "b", "c", "d"} {
					began := time.Duration(10 + 100*i)
					r := rejection{
						rwCall: rwCall{value: value, began: at(began)},
						client: value,
						ended:  at(began + 110),
					}
					if i%2 == 0 {
						r.mode = "write"
						put(door, &version{value: writes + value, began: r.began, ended: r.ended})
					} else {
						r.mode = "read"
						put(readers+value, &version{value: value, began: r.began, ended: r.ended})
					}
					s.rejections = append(s.rejections, r)
				}

				time.Sleep(2*s.timeout + time.Second)
				s.checkRejections()
				require.Len(t, s.violations, test.broken)
			})
		})
	}
}
