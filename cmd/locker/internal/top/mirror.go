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

	floor   int64                 // the last scan reflects every change up to this revision
	journal map[string]etcd.Event // each key's last event during a read; nil between reads

	recheckBlockers bool // an event may have changed the set of blockers
}

// progress describes how current a mirror is.
type progress struct {
	changes int // grows whenever the keys change
	gaps    int // how often the watch has reported that it may have missed events
	covered int // the value of gaps when the last successful scan began; 0 before the first scan
}

func (p progress) loaded() bool    { return p.covered > 0 }
func (p progress) needsScan() bool { return p.covered < p.gaps }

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
func (m *mirror) apply(e etcd.Event, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	key := string(e.KV.Key)
	old, need := m.keys.KVs[key], m.keys.Need(key)
	if need == etcd.Skip {
		return
	}
	if old == nil && need == etcd.IfLeased && e.KV.Lease == 0 {
		// Drop another application's value, but still invalidate any older version that a read in
		// progress returns. If the key blocks a lock, it is then read again.
		e = etcd.Event{KV: &mvccpb.KeyValue{Key: e.KV.Key, ModRevision: e.KV.ModRevision}, Deleted: true}
	}
	m.recheckBlockers = true
	if m.journal != nil {
		m.journal[key] = e
	}
	if e.KV.ModRevision <= m.floor { // a late put would resurrect a key that the scan found deleted
		return
	}
	m.keys.Apply(e)
	switch kv := m.keys.KVs[key]; {
	case kv == old:
		return
	case kv == nil:
		m.timeline.delete(old, e.KV.ModRevision, m.keys.KVs, moment{now, true})
	default:
		m.timeline.put(kv, moment{now, true})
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
	m.journal, m.recheckBlockers = nil, true
}

// finishScan replaces all keys with the result of a scan that began at the revision floor. A scan is
// not a snapshot, so later events are replayed unless the scan found a newer version of their key.
func (m *mirror) finishScan(k state.Keyspace, floor int64, gaps int, now time.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.journal {
		if e.KV.ModRevision > floor {
			k.Apply(e)
		}
	}
	m.timeline.replace(m.keys.KVs, k.KVs, now)
	m.keys, m.floor, m.journal, m.recheckBlockers = k, floor, nil, true
	m.progress.covered = gaps
	m.progress.changes++
}

// blockers returns the keys to read in order to learn what waiters are blocked by, and forgets the
// keys that no longer block anyone. It returns nil if nothing has happened since the last call.
func (m *mirror) blockers() []string {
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

// finishBlockerRead stores the keys without a lease among kvs. The watch reports the others.
func (m *mirror) finishBlockerRead(kvs []*mvccpb.KeyValue) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, kv := range kvs {
		key := string(kv.Key)
		e, changed := m.journal[key]
		if kv.Lease == 0 && (!changed || e.KV.ModRevision <= kv.ModRevision) {
			m.keys.KVs[key] = kv
			m.progress.changes++
		}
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
	k := state.Keyspace{Selection: m.keys.Selection, KVs: maps.Clone(m.keys.KVs)}
	return snapshot{k, maps.Clone(m.timeline.histories), m.progress}
}
