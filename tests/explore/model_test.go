package explore

import (
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// rules models the keys in etcd and the users' locks during one history. It also records the faults
// that excuse a rule, and the violations. history.mu guards the fields above logging.
type rules struct {
	now          int                         // the number of steps so far
	keys         map[string]*mvccpb.KeyValue // the keys that are now in etcd
	owners       map[int64]string            // the client that requested each lease
	restores     int                         // the number of restores; tokens can repeat after each
	restoredAt   time.Time                   // the time of the last restore, or zero
	revision     int64                       // the highest revision so far
	newCluster   bool                        // a restore has changed the cluster ID
	external     bool                        // commits now come from an external writer
	finished     chan struct{}               // closed when a client has stored the job's tick
	versions     []version                   // every version that etcd has had
	taken        []taken                     // versions removed by an external writer or a restore
	holds        []*hold                     // every hold so far, oldest first
	disturbed    bool                        // a disturbance has happened
	unresponsive int                         // the number of times that a member was silenced
	harmed       bool                        // a disturbance that is not harmless has happened
	worst        turn                        // the latest turn that a choice has given any message
	rested       bool                        // a choice has delayed an actor by a TTL
	calm         time.Time                   // the end of the last fault, which may be in the future
	used         time.Time                   // when a lock was last known to be in use

	granting   map[*pb.LeaseGrantRequest]bool // true until etcd has responded to the request
	lateGrants map[int64]bool                 // leases whose grant or its response was late or lost

	// hiddenRestore is set if a restored etcd reached the revision hiddenFrom before the next
	// keepalive, so that an idle client may see no sign of the restore. hiddenFrom is the old
	// revision, or a lower one that was the last to be seen by the owner of a restored key.
	hiddenRestore bool
	hiddenFrom    int64

	// For [stats]:
	outcomeChecked bool
	leasesChecked  bool

	logging    sync.Mutex // guards the fields below
	log        []line
	violations []string
}

// A version identifies one put of a key. It includes the restore count because etcd reuses
// revisions after a restore.
type version struct {
	key      string
	revision int64
	restores int    // the number of restores before the put
	owner    string // the client whose lease the key is attached to
}

// taken records a version that an external writer deleted or replaced, or that a restore discarded.
type taken struct {
	version
	deleted bool // false if the key was only replaced, and so still keeps other clients out
	at      time.Time
}

func newRules() rules {
	return rules{
		keys:       map[string]*mvccpb.KeyValue{},
		owners:     map[int64]string{},
		granting:   map[*pb.LeaseGrantRequest]bool{},
		lateGrants: map[int64]bool{},
	}
}

// committed updates the model with one commit, and checks the queue order and the warning before a
// lease expires. The cluster calls it for every commit.
func (h *history) committed(events []*mvccpb.Event, leaseEnded bool) {
	h.mu.Lock()
	defer h.mu.Unlock()

	// Every put is judged by the keys as they were before the commit.
	for _, e := range events {
		if h.external || e.Type == clientv3.EventTypeDelete {
			continue
		}
		if keys.IsDetached(e.Kv.Lease) {
			h.checkDetachLocked(e.Kv)
		} else {
			h.checkTurnLocked(e.Kv)
		}
	}

	for _, e := range events {
		h.applyLocked(e, leaseEnded)
	}
}

// applyLocked updates the model with one event of a commit.
func (h *history) applyLocked(e *mvccpb.Event, leaseEnded bool) {
	key := string(e.Kv.Key)
	revision := e.Kv.ModRevision
	deleted := e.Type == clientv3.EventTypeDelete
	h.note("    etcd: %s at revision %d", eventText{e}, revision)

	h.revision = max(h.revision, revision)
	if revision >= h.hiddenFrom && time.Since(h.restoredAt) <= keepaliveInterval {
		h.hiddenRestore = true
	}

	// If a replaced key is deleted before its holder must have noticed, another client can acquire
	// the lock too early, so count it as deleted.
	for i, t := range h.taken {
		if deleted && t.key == key && time.Since(t.at) <= h.noticeLocked() {
			h.taken[i].deleted = true
		}
	}
	if before := h.keys[key]; before != nil {
		h.retireLocked(before, deleted, leaseEnded)
	}

	tickStored := key == lock+onceSuffix && !h.external
	if tickStored && !syncutil.Closed(h.finished) {
		close(h.finished)
	}

	if deleted {
		delete(h.keys, key)
		return
	}
	h.keys[key] = e.Kv
	h.versions = append(h.versions, version{
		key:      key,
		revision: revision,
		restores: h.restores,
		owner:    h.owners[e.Kv.Lease],
	})
}

// retireLocked records that a commit deletes or replaces kv.
func (h *history) retireLocked(kv *mvccpb.KeyValue, deleted, leaseEnded bool) {
	// The lock was in use until now. checkFreeLocked would miss that if the lease expired between
	// two events.
	if _, queued := keys.LockOf(string(kv.Key)); kv.Lease != 0 && !queued {
		h.used = time.Now()
	}

	switch {
	case h.external || h.sharesTokenLocked(kv):
		h.markTakenLocked(kv, deleted)
		h.markRobbedLocked(kv.Lease)
	case leaseEnded:
		h.checkWarnedLocked(kv)
	}
}

// markTakenLocked records that kv has just been deleted or replaced without its owner's consent.
func (h *history) markTakenLocked(kv *mvccpb.KeyValue, deleted bool) {
	h.taken = append(h.taken, taken{
		version: h.versionLocked(string(kv.Key), kv.ModRevision),
		deleted: deleted,
		at:      time.Now(),
	})
}

// markRobbedLocked records that the lease's owner, if it has one, has lost the lease or a key on
// it.
func (h *history) markRobbedLocked(lease int64) {
	if owner, ok := h.owners[lease]; ok {
		h.clients[clientIndex(owner)].robbed = true
	}
}

// versionLocked returns the latest version of key at this revision, or the zero version.
func (r *rules) versionLocked(key string, revision int64) version {
	for _, v := range slices.Backward(r.versions) {
		if v.key == key && v.revision == revision {
			return v
		}
	}
	return version{}
}

// isEmpty reports whether the clients have no keys left. It ignores keys without a lease, which are
// the operator's keys and a job's persistent ones.
func (h *history) isEmpty() bool {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, kv := range h.keys {
		if kv.Lease != 0 {
			return false
		}
	}
	return true
}

// restored replaces the modeled keys with those of a backup, and marks the discarded ones as taken.
func (h *history) restored(kvs []*mvccpb.KeyValue) {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.note("    etcd: the data goes back to a backup")

	// The restore also removes the keys that an operator wrote. As in applyLocked, that counts as a
	// deletion if the holder may not have noticed the overwrite yet.
	for i, t := range h.taken {
		if time.Since(t.at) <= h.noticeLocked() {
			h.taken[i].deleted = true
		}
	}

	before := h.keys
	h.keys = map[string]*mvccpb.KeyValue{}
	h.hiddenFrom = h.revision
	for _, kv := range kvs {
		key := string(kv.Key)
		broughtBack := before[key].GetModRevision() != kv.ModRevision
		if owner, ok := h.owners[kv.Lease]; ok && broughtBack {
			h.hiddenFrom = min(h.hiddenFrom, h.clients[clientIndex(owner)].seen)
		}
		h.note("    etcd: %s=%s at revision %d", short(key), kv.Value, kv.ModRevision)
		h.keys[key] = kv
	}

	for key, kv := range before {
		after := h.keys[key]
		survived := after != nil && after.ModRevision == kv.ModRevision && after.Lease == kv.Lease
		if !survived {
			h.markTakenLocked(kv, true /* deleted */)
		}
	}
	h.restoredAt = time.Now()
}

// wasRestoredLocked reports whether the cluster has been restored from a backup.
func (r *rules) wasRestoredLocked() bool { return r.restores > 0 }

// wasTamperedWithLocked reports whether an external writer has removed any key, or the cluster has
// been restored.
func (r *rules) wasTamperedWithLocked() bool { return len(r.taken) > 0 || r.wasRestoredLocked() }

// hadLateMessageLocked reports whether a choice or an unresponsive member may have held up a
// message while time passed.
func (r *rules) hadLateMessageLocked() bool { return r.worst >= late }

// lostQuorumLocked reports whether two of the three members have been silenced.
func (r *rules) lostQuorumLocked() bool { return r.unresponsive > 1 }
