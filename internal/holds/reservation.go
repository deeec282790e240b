package holds

import (
	"math"

	"github.com/PumpkinSeed/locker/internal/etcd"
)

// A Reservation is the right of one goroutine to send requests about a lock name. TryReserve and
// TakeWork return one, and End leaves one for the release. It ends with Yield, or when a hold
// begins. Only the goroutine that has it may call its methods.
type Reservation struct {
	Name  string
	table *Table
}

func (r Reservation) recordLocked() *record { return r.table.records[r.Name] }

// TryReserve reserves a name if it is free and no goroutine waits for the lock. It returns the
// state that it has found. After Free, the caller has the Reservation. After Reserved, another
// goroutine has the Attempt, or is about to have it.
func (t *Table) TryReserve(name string) (r Reservation, found State, other *Attempt) {
	if h := t.Status(name).Hold; h != nil && !h.Lease.Alive() { // LoseAll is about to be called
		t.Lose(h, h.Lease.Err())
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	rec := t.recordLocked(name)
	switch {
	case rec.state == Held:
		return r, Held, nil
	case rec.queued():
		return r, Queued, nil
	case rec.state == Free && rec.waiters.empty():
		rec.state, rec.obstacle = Reserved, nil
		return Reservation{name, t}, Free, nil
	}
	if rec.attempt == nil {
		rec.attempt = &Attempt{Done: make(chan struct{})}
	}
	return r, Reserved, rec.attempt
}

// An Attempt is a reservation that another goroutine has.
type Attempt struct {
	Done     chan struct{} // closed at its end
	Obstacle Obstacle      // valid then; Taken if etcd responded that the lock is already held
}

func (r *record) endAttempt(o Obstacle) {
	if r.attempt != nil {
		r.attempt.Obstacle = o
		close(r.attempt.Done)
		r.attempt = nil
	}
}

// Use notes that the name has room on a lease, which may be nil. The room lasts until the end of
// the Reservation and of the hold that follows it, or until the next call of Use.
func (r Reservation) Use(l *etcd.Lease) {
	r.table.mu.Lock()
	defer r.table.mu.Unlock()
	r.recordLocked().use(l)
}

func (r *record) use(l *etcd.Lease) {
	r.lease.Unreserve()
	r.lease = l
}

// Report notes what keeps this client from the lock.
func (r Reservation) Report(o Obstacle) {
	r.table.mu.Lock()
	defer r.table.mu.Unlock()
	rec := r.recordLocked()
	if rec.obstacle = stored(o); o.Taken {
		rec.endAttempt(o)
	}
}

// stored returns o as a record keeps it.
func stored(o Obstacle) *Obstacle {
	if o == (Obstacle{}) {
		return nil
	}
	return new(o)
}

// NotQueued stands for the revision of an entry that does not exist.
const NotQueued = math.MaxInt64

// SetQueue notes the CreateRevision of the client's entry in etcd's queue for the lock. It is 0
// while the client enters the queue, and NotQueued if the client has no entry. The entry has the
// lease on which the name has room.
func (r Reservation) SetQueue(entered int64) {
	r.table.mu.Lock()
	defer r.table.mu.Unlock()
	rec := r.recordLocked()
	before := rec.queued()
	rec.entered = entered
	switch now := rec.queued(); {
	case now && !before:
		r.table.Counts.Queued.Add(1)
	case before && !now:
		r.table.Counts.Queued.Add(-1)
	}
}

// queued reports whether the client is in etcd's queue.
func (r *record) queued() bool { return r.entered > 0 && r.entered < NotQueued }

// Fail ends the waits for the lock with an error.
func (r Reservation) Fail(err error) {
	r.table.mu.Lock()
	defer r.table.mu.Unlock()
	for rec := r.recordLocked(); !rec.waiters.empty(); {
		w := rec.waiters.first
		r.table.removeLocked(rec, w)
		w.Outcome <- Outcome{Err: err}
	}
}

// Yield ends the Reservation.
func (r Reservation) Yield() { r.YieldTo(Obstacle{}) }

// YieldTo ends the Reservation, and tells the goroutines that are waiting for its outcome what kept
// this client from the lock.
func (r Reservation) YieldTo(o Obstacle) {
	r.table.mu.Lock()
	defer r.table.mu.Unlock()
	r.table.settleLocked(r.Name, Free, o)
}

// settleLocked ends a reservation or a hold.
func (t *Table) settleLocked(name string, to State, o Obstacle) {
	r := t.records[name]
	r.state, r.obstacle = to, stored(o)
	r.endAttempt(o)
	if to == Free {
		r.token = 0
		r.use(nil)
	}
	t.passOnLocked(name, r)
}
