package holds

import "github.com/PumpkinSeed/locker/internal/syncutil"

// An Agent acquires and releases a lock on behalf of this client's waiters. The [Table] creates one
// when a name is free and has waiters, and it lasts until [Agent.Retire] succeeds. Only the agent's
// goroutine may call its methods.
type Agent struct {
	Name  string
	Woken chan struct{} // signaled when TakeWork may have work, or the waiters have changed
	table *Table
}

// dispatchLocked decides what happens next to a name whose record has changed: it wakes or starts
// the agent, or deletes an unused record. It must be the last step of the change.
func (t *Table) dispatchLocked(name string, r *record) {
	// A withdrawal (see Withdrawn) ends if there is a waiter again, or no goroutine is left that
	// could undo anything. An agent may still be releasing a slot after it has freed the name of a
	// semaphore's queue, so its withdrawal lasts until it asks for more work.
	mayBeUndoing := r.agent != nil || r.state == Reserved
	if !r.waiters.empty() || !mayBeUndoing {
		t.endWithdrawalLocked(name)
	}

	if r.agent != nil {
		syncutil.Notify(r.agent)
		return
	}
	if r.state != Free {
		return // the name is dispatched again when it becomes free
	}
	if t.wantedLocked(r) {
		a := &Agent{Name: name, Woken: make(chan struct{}, 1), table: t}
		r.agent = a.Woken
		t.NewAgent(a)
		return
	}

	// The waiters of a closing client get no agent, but need the record until they have left.
	if r.waiters.empty() {
		delete(t.records, name)
		t.recent.add(name)
	}
}

// wantedLocked reports whether any goroutine is waiting for the lock. Waiters don't count once the
// client is closing, because they are all about to leave.
func (t *Table) wantedLocked(r *record) bool { return !r.waiters.empty() && t.clientOpen.Err() == nil }

// TakeWork returns the agent's next task, along with the [Reservation] for it:
//
//   - If ended is non-nil, the agent must release that Hold's lock and send the result to
//     ended.Released.
//   - If wanted is true, the agent must acquire the lock for the waiters.
//   - Otherwise there is nothing to do, and r is not valid.
func (a *Agent) TakeWork() (r Reservation, ended *Hold, wanted bool) {
	t := a.table
	t.mu.Lock()
	defer t.mu.Unlock()

	rec := t.records[a.Name]
	if rec.toRelease != nil {
		// Ending the Hold has already reserved the name.
		ended = rec.toRelease
		rec.toRelease = nil
		return Reservation{Name: a.Name, table: t}, ended, false
	}

	// The agent has finished its last task, so there is nothing more to undo for waiters that have
	// left, unless another goroutine has the reservation.
	if rec.state != Reserved {
		t.endWithdrawalLocked(a.Name)
	}

	if !t.shouldAcquireLocked(rec) {
		return Reservation{}, nil, false
	}
	rec.state = Reserved
	return Reservation{Name: a.Name, table: t}, nil, true
}

// shouldAcquireLocked reports whether the agent should start to acquire the lock.
func (t *Table) shouldAcquireLocked(r *record) bool { return r.state == Free && t.wantedLocked(r) }

// Retire removes the agent from its name and reports true, unless [Agent.TakeWork] has work for it.
// An agent can retire even though there are waiters, provided that the name is held or reserved:
// the Table starts a new agent when the name becomes free.
func (a *Agent) Retire() bool {
	t := a.table
	t.mu.Lock()
	defer t.mu.Unlock()

	r := t.records[a.Name]
	mustRelease := r.toRelease != nil
	if mustRelease || t.shouldAcquireLocked(r) {
		return false
	}

	r.agent = nil
	t.dispatchLocked(a.Name, r) // deletes the record if only the agent was keeping it
	return true
}
