package simulation

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A place records the revisions at which a queue entry was created and deleted.
type place struct{ entered, removed int64 }

// An entry is a version of a queue entry, from one put until the next change.
type entry struct {
	lease int64
	value string
	ended time.Time // zero while etcd has the entry
}

// queueOf returns the state that tracks l's queue. All semaphore slots share one queue.
func (s *simulation) queueOf(l *lockState) *lockState {
	if isSlot(l.name) {
		return s.lock(slotQueue)
	}
	return l
}

// requeue records a change to a queue entry. id is the waiter's lease ID in hex.
func (s *simulation) requeue(l *lockState, id string, kv *mvccpb.KeyValue, deleted bool) {
	lease := leaseOf(id)
	l.queued = time.Now()
	if !deleted {
		l.putEntry(lease, kv.Value)
	}
	switch {
	case deleted:
		l.endEntry(lease)
		l.left[lease] = place{entered: l.queue[lease], removed: kv.ModRevision}
		delete(l.queue, lease)
		s.note("etcd: client %s leaves the queue for %s", s.owners[lease], l.name)
	case l.queue[lease] == 0:
		l.queue[lease] = kv.CreateRevision
		s.note("etcd: client %s waits for %s as %s", s.owners[lease], l.name, kv.Value)
	default:
		s.note("etcd: client %s keeps waiting for %s, now as %s", s.owners[lease], l.name, kv.Value)
	}
}

// putEntry records that the entry of a lease was created or replaced.
func (l *lockState) putEntry(lease int64, value []byte) {
	l.endEntry(lease)
	l.entries = append(l.entries, &entry{lease: lease, value: string(value)})
}

// endEntry records that the entry of a lease is gone, if there was one.
func (l *lockState) endEntry(lease int64) {
	for _, e := range slices.Backward(l.entries) {
		if e.lease == lease {
			if e.ended.IsZero() {
				e.ended = time.Now()
			}
			return
		}
	}
}

// A wait is a blocking call for a lock, a slot or the door.
type wait struct {
	user   *user
	method string
	limit  int       // the number of slots, if the call waits for one
	ended  time.Time // zero until the call stops waiting
}

// wait records the start of a call that waits for a lock until its context is done. The caller must
// call done when it gets the lock or the call returns. Both lock u.mu.
func (u *user) wait(ctx context.Context, what, name string) (done func()) {
	deadline, _ := ctx.Deadline()
	returned := u.within(what, u.client, time.Until(deadline))
	u.mu.Lock()
	defer u.mu.Unlock()
	u.lock(name).waiting[u] = time.Now()
	w := u.beginWait(what, name)
	return func() {
		returned()
		u.endWaits(w)
		u.mu.Lock()
		defer u.mu.Unlock()
		delete(u.lock(name).waiting, u)
		// This call may have caused try-locks to be rejected even before it had a queue entry.
		if name == slotQueue {
			u.lock(name).queued = time.Now()
		}
		// With its lower slot count, this call may have kept the waiters behind it from the higher
		// slots.
		if name == slotQueue && u.limit < u.slots {
			u.lock(name).parted = time.Now()
		}
	}
}

// mayWait records a call to Lead or DoAll, which may wait for its locks at any time until it
// returns. It locks u.mu.
func (u *user) mayWait(method string, names ...string) (returned func()) {
	u.mu.Lock()
	defer u.mu.Unlock()
	var waits []*wait
	for _, name := range names {
		waits = append(waits, u.beginWait(method, name))
	}
	return func() { u.endWaits(waits...) }
}

// beginWait records a blocking call. u.mu must be held.
func (u *user) beginWait(method, name string) *wait {
	w, l := &wait{user: u, method: method, limit: u.limit}, u.lock(name)
	l.waits = append(l.waits, w)
	return w
}

// endWaits records that the calls have stopped waiting. It locks u.mu.
func (u *user) endWaits(waits ...*wait) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, w := range waits {
		w.ended = time.Now()
	}
}

// lead adds n to the number of running Lead calls for a lock.
func (u *user) lead(name string, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.lock(name).leading += n
}

// group adds n to the number of running DoAll calls for each lock.
func (u *user) group(names []string, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, name := range names {
		u.lock(name).grouped += n
		u.lock(name).parted = time.Now()
	}
}

// waitersFor returns the users that should get l when it is free. It returns nil for a slot that is
// beyond any waiter's slot count, because that waiter blocks those behind it.
func (s *simulation) waitersFor(l *lockState) map[*user]time.Time {
	q := s.queueOf(l)
	for u := range q.waiting {
		if isSlot(l.name) && slotName(u.limit) <= l.name { // there are fewer than ten slots
			return nil
		}
	}
	return q.waiting
}

// awaitedBy reports whether the client is open and has a user that has been waiting since before
// then, and whose deadline is not before until. If not, the client may be about to delete its queue
// entry.
func (l *lockState) awaitedBy(client string, then, until time.Time) bool {
	for u, since := range l.waiting {
		expired := !u.deadline.IsZero() && u.deadline.Before(until)
		if u.client.name == client && since.Before(then) && u.client.closing.IsZero() && !expired {
			return true
		}
	}
	return false
}

// waitedSince reports whether any user has been waiting since before then.
func waitedSince(waiting map[*user]time.Time, then time.Time) bool {
	for _, since := range waiting {
		if since.Before(then) {
			return true
		}
	}
	return false
}
