package simulation

import (
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// A lockState tracks one key, with its holders and its queue. The key is a lock, a semaphore slot,
// the door or a reader key. The state named [slotQueue] has only a queue.
type lockState struct {
	name string

	// The key.
	versions  []*version // every version, oldest first
	values    []string   // every value, oldest first; "" while the lock was free
	current   *version   // nil if the lock is free
	changedAt time.Time  // when current last changed

	// The holders.
	token      int64                // the highest fencing token that a client has held
	holds      []*hold              // current holders; several only for readers or if excused
	lastHolder string               // the client that most recently held the lock
	idleSince  time.Time            // when a holder last stopped holding the lock
	lostAt     map[string]time.Time // when each client last learned that it had lost the lock
	returning  int                  // callbacks that are still running after their context is done
	stopping   int                  // holders that still use the lock while their client is closing
	stoppedAt  time.Time            // when one of them last stopped

	// The calls that wait.
	waiting   map[*user]time.Time // when each waiting user began to wait
	waits     []*wait             // all blocking calls so far
	leads     int                 // running Lead calls, which wait again after a loss
	doAlls    int                 // running DoAll calls, which may hold the lock unreported
	blockedAt time.Time           // when a DoAll call last began or ended; see also user.wait

	// The queue in etcd.
	queue    map[int64]int64 // the CreateRevision of each entry, by lease
	left     map[int64]place // each lease's last deleted entry; one commit can delete several
	queuedAt time.Time       // when queue last changed, or a call stopped waiting for a slot
	entries  []*entry        // all entries so far
}

// lock returns the state of the named lock, creating it if necessary.
func (s *simulation) lock(name string) *lockState {
	l := s.locks[name]
	if l == nil {
		l = &lockState{
			name:      name,
			values:    []string{""},
			changedAt: time.Now(),
			idleSince: time.Now(),
			lostAt:    map[string]time.Time{},
			waiting:   map[*user]time.Time{},
			queue:     map[int64]int64{},
			left:      map[int64]place{},
		}
		s.locks[name] = l
	}
	return l
}

// A version is the state of a lock's key from one put until the next change.
type version struct {
	value           string
	revision, lease int64
	began, ended    time.Time // ended is zero while this is the current version
	previous        *version  // the version that this one replaced; nil if the lock was free
	next            *version  // the version that replaced this one; nil if the key was deleted
	excused         bool      // removed by an external writer, so its holder could not be warned
	hold            *hold     // an active hold, or else the last one; nil if no caller got the lock
	holds           []*hold   // all holds of this version; several only if readers share it
	until           time.Time // the latest time until which Detach or Extend promised the lock
}

func newVersion(kv *mvccpb.KeyValue, previous *version) *version {
	return &version{
		value:    string(kv.Value),
		revision: kv.ModRevision,
		lease:    kv.Lease,
		began:    time.Now(),
		previous: previous,
	}
}

// exists reports whether v is still in etcd.
func (v *version) exists() bool { return v.ended.IsZero() }

// lasted reports whether v existed in etcd at any time since then.
func (v *version) lasted(then time.Time) bool { return reaches(v.ended, then) }

// overlaps reports whether v existed in etcd at any time in a period.
func (v *version) overlaps(from, to time.Time) bool { return v.lasted(from) && !v.began.After(to) }

// claimed reports whether any caller has acquired v.
func (v *version) claimed() bool { return v.hold != nil }

// byOperator reports whether the operator wrote v. Only the operator's keys have no lease.
func (v *version) byOperator() bool { return v.lease == 0 }

// isDetached reports whether v, which may be nil, is a detached lock.
func (v *version) isDetached() bool { return v != nil && keys.IsDetached(v.lease) }

// reaches reports whether a period lasted at least until then. end is zero if it isn't over yet.
func reaches(end, then time.Time) bool { return end.IsZero() || !end.Before(then) }

// ownerOf returns the client whose lease v has, or "" if v is nil or the operator wrote it.
func (s *simulation) ownerOf(v *version) string {
	if v == nil {
		return ""
	}
	return s.owners[v.lease]
}

// wentToRevivedWaiter reports whether v, which may be nil, is an unclaimed handoff to a queue entry
// that a restore brought back.
func (s *simulation) wentToRevivedWaiter(v *version) bool {
	return v != nil && !v.claimed() && s.revived[v.value]
}

// version returns the latest version with this value and revision, or nil. After a restore, two
// versions can match.
func (l *lockState) version(value string, revision int64) *version {
	for _, v := range slices.Backward(l.versions) {
		if v.value == value && v.revision == revision {
			return v
		}
	}
	return nil
}

// takenAway reports whether an external writer has deleted or replaced the key since then.
func (l *lockState) takenAway(then time.Time) bool {
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		return v.excused && v.ended.After(then)
	})
}

// anyTakenAway reports whether [lockState.takenAway] is true of any of the named locks.
func (s *simulation) anyTakenAway(names []string, then time.Time) bool {
	return slices.ContainsFunc(names, func(name string) bool { return s.lock(name).takenAway(then) })
}

// hadValue reports whether the lock had this value at any time since then. The value "" matches a
// free lock, and a key without a lease, which is not a lock.
func (l *lockState) hadValue(then time.Time, value string) bool {
	if value == "" && l.wasFree(then) {
		return true
	}
	return slices.ContainsFunc(l.versions, func(v *version) bool {
		matchesAsFree := value == "" && v.byOperator()
		return (v.value == value || matchesAsFree) && v.lasted(then)
	})
}

// wasFree reports whether the key was absent at any time since then.
func (l *lockState) wasFree(then time.Time) bool {
	if l.current == nil || l.versions[0].began.After(then) {
		return true
	}

	for i, v := range l.versions[:len(l.versions)-1] {
		deleted := v.next == nil
		if deleted && l.versions[i+1].began.After(then) {
			return true
		}
	}
	return false
}

// rwVersions returns every version of the door and of the reader keys.
func (s *simulation) rwVersions() []*version {
	var versions []*version
	for name, l := range s.locks {
		if isRW(name) {
			versions = append(versions, l.versions...)
		}
	}
	return versions
}

// noReadersFor returns how long there have been no reader keys, if l is the door. A writer that
// holds the door has to wait for them to go. For any other lock, it returns the age of the
// simulation, so that it has no effect on a minimum.
func (s *simulation) noReadersFor(l *lockState) time.Duration {
	unread := time.Since(s.start)
	if l.name != door {
		return unread
	}

	for name, reader := range s.locks {
		if !isReader(name) {
			continue
		}
		if reader.current != nil {
			return 0
		}
		unread = min(unread, time.Since(reader.changedAt))
	}
	return unread
}
