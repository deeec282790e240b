package top

import (
	"maps"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A mirror merges watch events and reads into one copy of the selected keys. It applies each event
// on arrival, so no queue holds on to other applications' values. It is safe for concurrent use,
// but only one read may be in progress at a time.
type mirror struct {
	mu       sync.Mutex
	keys     state.Keyspace
	timeline timeline
	progress progress

	scanRevision int64                 // the last scan reflects every change up to this revision
	journal      map[string]etcd.Event // each key's last event during a read; nil between reads

	recheckBlockers bool // an event may have changed the set of blockers
}

// progress describes how current a mirror is.
type progress struct {
	changes     int // grows whenever the keys change
	gaps        int // how often the watch has reported that it may have missed events
	coveredGaps int // the value of gaps when the last successful scan began; 0 if there was none
}

func (p progress) loaded() bool    { return p.coveredGaps > 0 }
func (p progress) needsScan() bool { return p.coveredGaps < p.gaps }

func newMirror(s state.Selection) *mirror {
	return &mirror{
		keys:     state.Keyspace{Selection: s, KVs: map[string]*mvccpb.KeyValue{}},
		timeline: timeline{histories: map[string]history{}},
	}
}

// recordGap records that the watch may have missed events. reopened reports that it is on a new
// stream.
func (m *mirror) recordGap(reopened bool) {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.progress.gaps++
	if reopened {
		clear(m.journal) // the deletion that follows a journaled put may have been missed
	}
}

// apply stores a change that the watch reported.
func (m *mirror) apply(event etcd.Event, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()

	key := string(event.KV.Key)
	old := m.keys.KVs[key]
	need := m.keys.Need(key)
	if need == etcd.Skip {
		return // the key is not selected
	}
	if old == nil && need == etcd.IfLeased && event.KV.Lease == 0 {
		// Without a lease, the key is presumably another application's. Drop its value, but still
		// invalidate any older version that a read in progress returns. If the key blocks a lock,
		// it is then read again.
		tombstone := &mvccpb.KeyValue{Key: event.KV.Key, ModRevision: event.KV.ModRevision}
		event = etcd.Event{KV: tombstone, Deleted: true}
	}

	m.recheckBlockers = true
	if m.journal != nil {
		m.journal[key] = event // the read in progress may miss this change
	}
	if event.KV.ModRevision <= m.scanRevision {
		// The last scan already reflects this event, and a late put would resurrect a key that the
		// scan found deleted.
		return
	}

	m.keys.Apply(event)
	kv := m.keys.KVs[key]
	if kv == old {
		return // a read has overtaken the event, or the deleted key was not in the mirror
	}

	seen := moment{at: now, exact: true} // unlike a read, the watch reports changes as they occur
	if kv == nil {
		m.timeline.delete(old, event.KV.ModRevision, m.keys.KVs, seen)
	} else {
		m.timeline.put(kv, seen)
	}
	m.progress.changes++
}

// beginRead starts journaling events, and returns the number of gaps that a scan would cover. The
// caller must end the read with finishScan, finishBlockerRead or abortRead.
func (m *mirror) beginRead() (gaps int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.journal = map[string]etcd.Event{}
	return m.progress.gaps
}

// abortRead ends a read that failed.
func (m *mirror) abortRead() {
	m.mu.Lock()
	defer m.mu.Unlock()

	m.journal = nil
	m.recheckBlockers = true // so that a failed read of blockers is retried
}

// finishScan replaces all keys with the result of a scan that began at scanRevision. gaps is
// the result of beginRead.
func (m *mirror) finishScan(scanned state.Keyspace, scanRevision int64, gaps int, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()

	// A scan is not a snapshot, so replay the later events. Apply skips an event if the scan found
	// a newer version of its key.
	for _, event := range m.journal {
		if event.KV.ModRevision > scanRevision {
			scanned.Apply(event)
		}
	}
	m.journal = nil

	m.timeline.replace(m.keys.KVs, scanned.KVs, now)
	m.keys = scanned
	m.scanRevision = scanRevision
	m.recheckBlockers = true
	m.progress.coveredGaps = gaps
	m.progress.changes++
}

// possibleBlockers returns the keys to read in order to learn what waiters are blocked by, and
// forgets the keys that no longer block anyone. It returns nil if nothing has happened since the
// last call.
func (m *mirror) possibleBlockers() []string {
	m.mu.Lock()
	defer m.mu.Unlock()

	if !m.recheckBlockers {
		return nil
	}
	m.recheckBlockers = false

	awaited := map[string]bool{}
	for key := range m.keys.KVs {
		if name, queued := keys.LockOf(key); queued {
			awaited[name] = true
		}
	}

	// A key without a lease matters only while clients wait for it. The exceptions are job records
	// and a key that the user named, which are always needed.
	for key, kv := range m.keys.KVs {
		if kv.Lease == 0 && !awaited[key] && m.keys.Need(key) != etcd.Always {
			delete(m.keys.KVs, key)
			delete(m.timeline.histories, key)
		}
	}
	return m.keys.Blockers()
}

// finishBlockerRead ends a read of the keys from [mirror.possibleBlockers], and stores those that
// have no lease.
func (m *mirror) finishBlockerRead(kvs []*mvccpb.KeyValue) {
	m.mu.Lock()
	defer m.mu.Unlock()

	for _, kv := range kvs {
		if kv.Lease != 0 {
			continue // not a blocker; the mirror gets leased keys from the watch and from scans
		}
		key := string(kv.Key)
		if event, ok := m.journal[key]; ok && event.KV.ModRevision > kv.ModRevision {
			continue // the key has changed since it was read
		}

		m.keys.KVs[key] = kv
		m.progress.changes++
	}
	m.journal = nil
}

func (m *mirror) status() progress {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.progress
}

// A snapshot is a copy of a mirror that later events don't change.
type snapshot struct {
	state.Keyspace
	history map[string]history
	progress
}

func (m *mirror) snapshot() snapshot {
	m.mu.Lock()
	defer m.mu.Unlock()

	return snapshot{
		Keyspace: state.Keyspace{Selection: m.keys.Selection, KVs: maps.Clone(m.keys.KVs)},
		history:  maps.Clone(m.timeline.histories),
		progress: m.progress,
	}
}
