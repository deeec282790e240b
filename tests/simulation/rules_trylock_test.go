package simulation

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// tried checks the outcome of a try-lock. A rejection without an error requires that the lock was
// busy during the call, and that the client has recently heard from etcd. Neither is required if
// the client itself held the lock, or if a backup was restored during the call. It locks u.mu.
func (u *user) tried(name, value string, began time.Time, ok bool, err error) {
	u.checkFailure(began, err, name)
	sinceHeard := began.Sub(u.client.link.Heard())
	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)
	busy := l.wasBusy(began, value)
	switch {
	case ok || err != nil || u.restoredAt.After(began), l.heldBy(u.client.name, began), busy && sinceHeard <= timeout+grace:
	case !u.unless(heldByDoAll, l.grouped > 0):
	case !busy:
		u.broken("client %s was told that %s is held, but the lock was free", u.client.name, name)
	default:
		u.broken("client %s was told that %s is held, but has not heard from etcd for %v", u.client.name, name, sinceHeard)
	}
}

// triedSlots is like [user.tried] for a semaphore. A rejection without an error requires that every
// slot was busy during the call, or that another caller was waiting for one.
func (u *user) triedSlots(names []string, value string, began time.Time, ok bool, err error) {
	u.checkFailure(began, err, names...)
	sinceHeard := began.Sub(u.client.link.Heard())
	u.mu.Lock()
	defer u.mu.Unlock()
	if ok || err != nil || u.restoredAt.After(began) {
		return
	}
	awaited := u.lock(slotQueue).wasBusy(began, value)
	for _, name := range names {
		l := u.lock(name)
		busy := awaited || l.wasBusy(began, value)
		switch {
		case l.heldBy(u.client.name, began), busy && sinceHeard <= timeout+grace:
		case !busy:
			u.broken("client %s was told that every slot is held, but %s was free", u.client.name, name)
		default:
			u.broken("client %s was told that every slot is held, but has not heard from etcd for %v", u.client.name, sinceHeard)
		}
	}
}

// wasBusy reports whether the lock was held, believed to be held, or waited for at any time since
// then, which justifies rejecting a try-lock that began then. value is that try-lock's own value,
// and a key that has it does not count.
func (l *lockState) wasBusy(then time.Time, value string) bool {
	return len(l.holds) > 0 || l.returning > 0 || l.leading > 0 || !l.idle.Before(then) || len(l.waiting) > 0 || len(l.queue) > 0 || !l.queued.Before(then) || slices.ContainsFunc(l.versions, func(v *version) bool { return v.value != value && v.lasted(then) })
}

// checkRWFailure checks a failed attempt to acquire the read-write lock. Only a try-lock may fail
// without an error, and only if a backup was restored during the call or something was in its way:
// a writer's key for a reader, and any key or waiter for a writer. Once the simulation has settled,
// a rejection that only a key explains is saved for [simulation.checkRejections]. It locks u.mu.
func (u *user) checkRWFailure(what, value string, waits bool, began time.Time, err error) {
	names := []string{door}
	u.mu.Lock()
	if what == "read" {
		u.reading[u.client.name]--
	}
	l := u.lock(door)
	expected := u.restoredAt.After(began)
	// A writer is also rejected if any client is queued, or if its own client is waiting for the
	// door or believes that it holds it.
	if what == "write" {
		expected = expected || len(l.queue) > 0 || !l.queued.Before(began) || l.awaitedBy(u.client.name, time.Now(), time.Time{}) || l.heldBy(u.client.name, began)
	}
	inTheWay := expected
	for name, l := range u.locks {
		if strings.HasPrefix(name, readers) {
			names = append(names, name)
		}
		for _, v := range l.versions {
			if name == door && (what == "write" || !strings.HasPrefix(v.value, "read ")) || what == "write" && strings.HasPrefix(name, readers) {
				inTheWay = inTheWay || v.lasted(began)
			}
		}
	}
	switch {
	case err != nil:
	case !waits && !inTheWay && !u.unless(deletedDoor, what == "write" && slices.ContainsFunc(l.versions, func(v *version) bool {
		return v.excused && v.hold == nil && u.owners[v.lease] == u.client.name && began.Sub(v.began) < timeout
	})):
	case waits || !inTheWay:
		u.broken("client %s could not %s, but got no error and nothing was in its way", u.client.name, what)
	case u.settled() && !expected:
		u.rejections = append(u.rejections, rejection{u.client.name, what, value, began, time.Now()})
	}
	u.mu.Unlock()
	u.checkFailure(began, err, names...)
}

// A rejection is a try-lock on the read-write lock that failed without an error.
type rejection struct {
	client, what, value string
	began, ended        time.Time
}

// checkRejections checks that try-locks don't all reject each other, leaving the lock to no one.
//
// It takes the keys that overlapped a rejected call, and looks at the whole period in which they
// existed. Some key in that period must have been held, removed by an external writer, or written
// by a call that was not itself rejected. Each rejection is checked two timeouts later, when all
// the calls that overlapped it have returned.
func (s *simulation) checkRejections() {
	rejected, keys := map[string]bool{}, []*version{}
	for _, r := range s.rejections {
		rejected[r.value] = true
	}
	for name, l := range s.locks {
		if name == door || strings.HasPrefix(name, readers) {
			keys = append(keys, l.versions...)
		}
	}
	for _, r := range s.rejections {
		if age := time.Since(r.ended); age < 2*timeout || age > 2*timeout+time.Second {
			continue
		}
		from, until, reason, rewritten := r.began, r.ended, false, false
		for _, v := range keys {
			if v.lasted(r.began) && !v.began.After(r.ended) {
				if v.began.Before(from) {
					from = v.began
				}
				if v.ended.After(until) {
					until = v.ended
				}
			}
		}
		for _, v := range keys {
			if v.lasted(from) && !v.began.After(until) {
				reason = reason || v.hold != nil || v.excused || !rejected[strings.TrimPrefix(v.value, writes)]
				rewritten = rewritten || v.previous != nil && v.previous.value == v.value
			}
		}
		if !reason && s.unless(chainOfRejection, s.tracesToHolder(r, map[string]bool{})) && s.unless(rewrittenCaller, rewritten) {
			s.broken("client %s could not %s as %s starting at %v, but every caller in its way was also rejected", r.client, r.what, r.value, r.began.Sub(s.start))
		}
	}
}

// tracesToHolder reports whether r was blocked by a holder, either directly or through a chain of
// rejected calls whose keys had not been deleted yet. visited has the values of the calls already
// followed, so that calls that only block each other don't count.
func (s *simulation) tracesToHolder(r rejection, visited map[string]bool) bool {
	if visited[r.value] {
		return false
	}
	visited[r.value] = true
	for name, l := range s.locks {
		if name != door && !strings.HasPrefix(name, readers) {
			continue
		}
		for _, v := range l.versions {
			value, writer := strings.CutPrefix(v.value, writes)
			if conflicts := writer || r.what == "write"; !conflicts || !v.lasted(r.began) || v.began.After(r.ended) {
				continue
			}
			i := slices.IndexFunc(s.rejections, func(other rejection) bool { return other.value == value })
			if v.hold != nil || i >= 0 && s.tracesToHolder(s.rejections[i], visited) {
				return true
			}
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
				s := &simulation{history: history{start: time.Now()}, rules: newRules()}
				at := func(ms time.Duration) time.Time { return s.start.Add(ms * time.Millisecond) }
				put := func(key string, v *version) { s.lock(key).versions = append(s.lock(key).versions, v) }
				put(readers+"holder", &version{value: "holder", began: at(0), ended: at(test.heldUntil), hold: &hold{}})
				// Each call overlaps only its neighbors.
				for i, value := range []string{"a", "b", "c", "d"} {
					began := time.Duration(10 + 100*i)
					what, key, v := "read", readers+value, &version{value: value, began: at(began), ended: at(began + 110)}
					if i%2 == 0 {
						what, key, v.value = "write", door, writes+value
					}
					put(key, v)
					s.rejections = append(s.rejections, rejection{value, what, value, v.began, v.ended})
				}
				time.Sleep(2*timeout + time.Second)
				s.checkRejections()
				require.Len(t, s.violations, test.broken)
			})
		})
	}
}
