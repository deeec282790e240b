package simulation

import (
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// A lockState tracks one key, with its holders and its queue. The key is a lock, a semaphore slot,
// the door or a reader key. The state named [slotQueue] has only a queue.
type lockState struct {
	name      string
	versions  []*version           // every version of the key, oldest first
	values    []string             // every value of the key, oldest first; "" while it was free
	now       *version             // the current version; nil if the lock is free
	since     time.Time            // when now last changed
	token     int64                // the highest fencing token that a client has held
	holds     []*hold              // current holders; several only for readers or if excused
	last      string               // the client that most recently held the lock
	idle      time.Time            // when a holder last stopped holding the lock
	lost      map[string]time.Time // when each client last learned that it had lost the lock
	waiting   map[*user]time.Time  // when each waiting user began to wait
	grouped   int                  // running DoAll calls, which may hold the lock unreported
	parted    time.Time            // when a DoAll call last began or ended; see also user.wait
	leading   int                  // running Lead calls, which wait again after a loss
	returning int                  // callbacks that are still running after their context is done
	queue     map[int64]int64      // the CreateRevision of each queue entry, by lease
	left      map[int64]place      // each lease's last deleted entry; one commit can delete several
	queued    time.Time            // when queue last changed, or a call stopped waiting for a slot
	waits     []*wait              // all blocking calls so far
	entries   []*entry             // all queue entries so far
}

// lock returns the state of the named lock, creating it if necessary.
func (s *simulation) lock(name string) *lockState {
	l := s.locks[name]
	if l == nil {
		l = &lockState{name: name, values: []string{""}, since: time.Now(), idle: time.Now(), queue: map[int64]int64{}, left: map[int64]place{}, waiting: map[*user]time.Time{}, lost: map[string]time.Time{}}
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

// lasted reports whether v existed in etcd at any time since then.
func (v *version) lasted(then time.Time) bool { return v.ended.IsZero() || !v.ended.Before(then) }

// isDetached reports whether v, which may be nil, is a detached lock.
func (v *version) isDetached() bool { return v != nil && keys.IsDetached(v.lease) }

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
	return slices.ContainsFunc(l.versions, func(v *version) bool { return v.excused && v.ended.After(then) })
}

// hadValue reports whether the lock had this value at any time since then. The value "" matches a
// free lock, and a key without a lease, which is not a lock.
func (l *lockState) hadValue(then time.Time, value string) bool {
	if value == "" && l.wasFree(then) {
		return true
	}
	return slices.ContainsFunc(l.versions, func(v *version) bool { return (v.value == value || v.lease == 0 && value == "") && v.lasted(then) })
}

// wasFree reports whether the key was absent at any time since then.
func (l *lockState) wasFree(then time.Time) bool {
	if l.now == nil || l.versions[0].began.After(then) {
		return true
	}
	for i, v := range l.versions[:len(l.versions)-1] {
		if v.next == nil && l.versions[i+1].began.After(then) {
			return true
		}
	}
	return false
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
		switch {
		case !strings.HasPrefix(name, readers):
		case reader.now != nil:
			return 0
		default:
			unread = min(unread, time.Since(reader.since))
		}
	}
	return unread
}
