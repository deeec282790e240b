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
	lease     int64
	value     string
	overwrote bool // the lease already had an entry
	began     time.Time
	ended     time.Time // zero while etcd has the entry
}

// queueOf returns the state that tracks l's queue. All semaphore slots share one queue.
func (s *simulation) queueOf(l *lockState) *lockState {
	if isSlot(l.name) {
		return s.lock(slotQueue)
	}
	return l
}

// enqueue records that etcd has created or replaced the queue entry of a lease.
func (s *simulation) enqueue(l *lockState, lease int64, kv *mvccpb.KeyValue) {
	l.queuedAt = time.Now()
	l.putEntry(lease, kv.Value)

	if l.queue[lease] != 0 {
		s.note("etcd: client %s keeps waiting for %s, now as %s", s.owners[lease], l.name, kv.Value)
		return
	}
	l.queue[lease] = kv.CreateRevision
	s.note("etcd: client %s waits for %s as %s", s.owners[lease], l.name, kv.Value)
}

// dequeue records that etcd has deleted the queue entry of a lease.
func (s *simulation) dequeue(l *lockState, lease int64, kv *mvccpb.KeyValue) {
	l.queuedAt = time.Now()
	l.endEntry(lease)

	l.left[lease] = place{entered: l.queue[lease], removed: kv.ModRevision}
	delete(l.queue, lease)
	s.note("etcd: client %s leaves the queue for %s", s.owners[lease], l.name)
}

// putEntry records that the entry of a lease was created or replaced.
func (l *lockState) putEntry(lease int64, value []byte) {
	overwrote := l.endEntry(lease)
	l.entries = append(l.entries, &entry{lease: lease, value: string(value), overwrote: overwrote, began: time.Now()})
}

// endEntry records that the entry of a lease is gone, and reports whether there was one.
func (l *lockState) endEntry(lease int64) (existed bool) {
	for _, e := range slices.Backward(l.entries) {
		if e.lease == lease && e.ended.IsZero() {
			e.ended = time.Now()
			return true
		}
	}
	return false
}

// dequeuedFor reports whether the commit that wrote v also deleted the queue entry of v's lease.
func (l *lockState) dequeuedFor(v *version) bool { return l.left[v.lease].removed == v.revision }

// hadQueue reports whether anyone was queued at any time since then.
func (l *lockState) hadQueue(then time.Time) bool {
	return len(l.queue) > 0 || !l.queuedAt.Before(then)
}

// A wait is a blocking call for a lock, a slot or the door.
type wait struct {
	user      *user
	method    string
	slotCount int       // the number of slots, if the call waits for one
	ended     time.Time // zero until the call stops waiting
}

// wait records the start of a call that waits for a lock until its context is done. The caller must
// call done when it gets the lock or the call returns. Both lock u.mu.
func (u *user) wait(ctx context.Context, method, name string) (done func()) {
	deadline, _ := ctx.Deadline()
	returned := u.within(method, u.client, time.Until(deadline))

	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)
	l.waiting[u] = time.Now()
	w := u.beginWait(method, name)

	return func() {
		returned()
		u.endWaits(w)

		u.mu.Lock()
		defer u.mu.Unlock()
		delete(l.waiting, u)
		if name != slotQueue {
			return
		}

		// This call may have caused try-locks to be rejected even before it had a queue entry.
		l.queuedAt = time.Now()

		// With a lower slot count, it may have kept the waiters behind it from the higher slots.
		if u.slotCount < u.slots {
			l.blockedAt = time.Now()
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

// beginWait records a blocking call.
func (u *user) beginWait(method, name string) *wait {
	w := &wait{user: u, method: method, slotCount: u.slotCount}
	l := u.lock(name)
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

// addLeads adds n to the number of running Lead calls for a lock. It locks u.mu.
func (u *user) addLeads(name string, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.lock(name).leads += n
}

// addDoAlls adds n to the number of running DoAll calls for each lock. It locks u.mu.
func (u *user) addDoAlls(names []string, n int) {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, name := range names {
		l := u.lock(name)
		l.doAlls += n
		l.blockedAt = time.Now()
	}
}

// waitersFor returns the users that should get l when it is free. It returns nil for a slot that is
// beyond any waiter's slot count, because that waiter blocks those behind it.
func (s *simulation) waitersFor(l *lockState) map[*user]time.Time {
	q := s.queueOf(l)
	for u := range q.waiting {
		if isSlot(l.name) && !slotBelow(l.name, u.slotCount) {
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
		if u.client.name == client && u.client.open() && since.Before(then) && reaches(u.deadline, until) {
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
