package top

import (
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A moment is when top learned of a change. etcd stores no timestamps.
type moment struct {
	at    time.Time
	exact bool // the watch reported the change; otherwise a read found it, and it may be much older
}

// age returns the time since m, such as "5m", or ">5m" if that is only a lower bound.
func (m moment) age(now time.Time) string {
	text := show.Duration(max(0, now.Sub(m.at)))
	if !m.exact {
		return ">" + text
	}
	return text
}

// A history records when a key's client began to wait and when it acquired the lock. The two differ
// for a writer, which acquires the door of a read-write lock and then waits for the readers.
type history struct {
	waitingSince, holdingSince moment
}

// A timeline holds the history of each key in the mirror.
type timeline struct {
	histories map[string]history

	// A handoff deletes a queue entry and puts the lock in one revision. lastDequeued carries the
	// start of the wait from the deletion to the put.
	lastDequeued deletedEntry
}

// A deletedEntry is a queue entry that has been deleted.
type deletedEntry struct {
	key          string
	revision     int64  // of the deletion
	waitingSince moment // when its client began to wait
}

// put records a new version of a key.
func (t *timeline) put(kv *mvccpb.KeyValue, now moment) {
	key := string(kv.Key)
	h := history{waitingSince: now, holdingSince: now}

	// A client that acquires the door may have to keep waiting, so its wait still counts from when
	// it joined the queue. The deletion of its entry can be reported before or after this put.
	// A handoff does both in one revision.
	if keys.IsRW(key) {
		entry := keys.Entry(key, kv.Lease)
		if queued, ok := t.histories[entry]; ok {
			h.waitingSince = queued.waitingSince
		} else if t.lastDequeued.key == entry && t.lastDequeued.revision == kv.ModRevision {
			h.waitingSince = t.lastDequeued.waitingSince
		}
	}

	t.histories[key] = h
}

// delete records that old was deleted at a revision, which is 0 if unknown. kvs are the remaining
// keys.
func (t *timeline) delete(old *mvccpb.KeyValue, revision int64, kvs map[string]*mvccpb.KeyValue, now moment) {
	key := string(old.Key)
	if _, queued := keys.LockOf(key); queued {
		t.lastDequeued = deletedEntry{key: key, revision: revision, waitingSince: t.histories[key].waitingSince}
	} else if name, isRW := keys.RWLockOf(key); isRW {
		// The writer at the door holds the lock from when the last of the earlier readers leaves,
		// so each one that leaves moves that time forward.
		doorKey := keys.Door(name)
		if door := kvs[doorKey]; door != nil && old.ModRevision < door.ModRevision {
			writer := t.histories[doorKey]
			writer.holdingSince = now
			t.histories[doorKey] = writer
		}
	}

	delete(t.histories, key)
}

// replace records the differences that a read found. They may be much older than now, so their
// moments are not exact.
func (t *timeline) replace(before, after map[string]*mvccpb.KeyValue, now time.Time) {
	// The puts come first, because a door takes its waiting time from a deleted queue entry.
	for key, kv := range after {
		if old := before[key]; old == nil || old.ModRevision != kv.ModRevision {
			t.put(kv, moment{at: now})
		}
	}

	for key, old := range before {
		if after[key] == nil {
			t.delete(old, 0 /* unknown revision */, after, moment{at: now})
		}
	}
}
