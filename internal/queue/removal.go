package queue

import (
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// maxHandoffGap is how long the agent waits for the second half of a handoff, the event for the
// lock, before it falls back to a read.
const maxHandoffGap = 100 * time.Millisecond

// A removal is the deletion of this client's entry. A handoff deletes the entry and puts the lock
// in one commit, but separate watches report the two changes, so the deletion may arrive first. The
// zero removal stands for a deletion that was discovered by a read, which sees both changes
// together.
type removal struct {
	revision int64
	seen     time.Time
}

// foundByRead reports whether a read discovered the deletion, rather than the entry's watch.
func (r removal) foundByRead() bool { return r.revision == 0 }

// isHandoff reports whether the lock key could have been put by the commit that deleted the entry.
// The caller must have checked that the key is under this client's lease.
func (r removal) isHandoff(lock *mvccpb.KeyValue) bool {
	return r.foundByRead() || r.revision == lock.ModRevision
}

// remaining returns how much longer to wait for the mirror's watch to deliver the second half of a
// handoff. If the result is zero or less, only a read can show whether there was a handoff.
func (r removal) remaining(locks *Mirror) time.Duration {
	if r.foundByRead() || !locks.mayDeliver(r.revision) {
		return 0
	}
	return maxHandoffGap - time.Since(r.seen)
}
