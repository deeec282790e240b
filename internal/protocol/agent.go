package protocol

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/queue"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// idleTimeout is how long an idle agent keeps its watches open, in case the lock is wanted again.
const idleTimeout = time.Second

// An agent is the goroutine that acquires one lock on behalf of all the goroutines in this client
// that are waiting for it. It starts when there are waiters and none of the client's goroutines
// holds the lock.
//
// If other clients use the lock too, the agent keeps running while this client holds or wants the
// lock, and until it has been idle for [idleTimeout]. While it runs, the agent also sends the
// lock's releases, because it knows the state of the queue.
//
// No caller's context applies to the agent's requests. A caller that gives up simply leaves the
// list of waiters.
type agent struct {
	*holds.Agent // Woken also fires on watch events, and when the entry's lease is lost
	client       *Client
	goal         goal
	reservation  holds.Reservation // valid while the agent is acquiring the lock
	entry        *queue.Entry      // nil unless other clients are known to use the lock
}

// run acquires and releases the lock on demand, and returns once there is no more demand.
func (a *agent) run() {
	c := a.client
	lastUsed := time.Now()
	for {
		reservation, ended, wanted := a.TakeWork()
		switch {
		case ended != nil: // a holder is waiting for its lock to be released
			limit := c.etcd.Within(c.live)
			grant := c.names.GrantOf(ended)
			ended.Released <- c.releaseGrant(limit, grant, a.entry)
			lastUsed = time.Now()

		case wanted:
			a.reservation = reservation
			a.acquire()
			lastUsed = time.Now()

		case a.watching() && c.names.Status(a.Name).State != holds.Free:
			// Keep watching while the lock is held, so that the release knows the first waiter.
			a.entry.Update()
			a.sleep(syncutil.UntilWoken)

		case a.watching() && time.Since(lastUsed) < idleTimeout:
			// The lock may be wanted again soon.
			a.entry.Idle() // like Update, but may close watches that other clients keep busy
			a.sleep(idleTimeout - time.Since(lastUsed))

		default:
			a.closeEntry()
			retired := a.Retire() // fails if there is new work
			if retired {
				return
			}
		}
	}
}

// watching reports whether the agent has a queue entry whose watches can still be of use.
func (a *agent) watching() bool { return a.entry != nil && !a.client.Closing() }

// acquire makes attempts until a waiter has the lock, every waiter has given up, or an error is
// permanent. Waiters enforce their own time limits.
func (a *agent) acquire() {
	var lastLease *etcd.Lease // the last lease under which an attempt may have written keys
	for {
		res, want := a.attempt()
		a.reservation.SetEntryRevision(holds.NotQueued) // any entry that remains is now a leftover
		if res.grant.Lease != nil {
			lastLease = res.grant.Lease
		}

		switch {
		case res.outcome == acquired:
			a.give(res.grant, want)
			return
		case res.outcome == unwanted:
			a.leave(lastLease)
			return
		case !retryable(res.err):
			a.fail(res.err)
			a.leave(lastLease)
			a.closeEntry() // it may be the source of the error
			return
		}
		syncutil.Sleep(a.client.open, etcd.MinBackoff)
	}
}

// retryable reports whether another attempt may succeed. A lost lease or queue entry is replaced.
func retryable(err error) bool {
	return errors.Is(err, queue.ErrLost) ||
		errors.Is(err, rpctypes.ErrLeaseNotFound) ||
		etcd.Classify(err).Transient
}

// attempt acquires the lock directly if it is free, and otherwise waits in the queue. It never
// returns the outcome [blocked]. If it acquires the lock, the returned Want identifies the waiter
// that the lock is for.
func (a *agent) attempt() (res result, want holds.Want) {
	limit := a.client.etcd.Patiently(a.client.open)
	want, wanted := a.reservation.NextWant()
	if !wanted {
		return result{outcome: unwanted}, want
	}

	res = a.goal.tryFree(limit, a.reservation, want, a.entry)
	if res.outcome != blocked {
		return res, want
	}
	if res.obstacle.Taken { // tryFree may have learned nothing
		a.reservation.Report(res.obstacle)
	}
	if _, wanted := a.client.names.FirstWant(a.Name); !wanted {
		return result{outcome: unwanted}, want // the caller would have to wait for two more writes
	}

	res = a.enterQueue(limit, want)
	if res.outcome != blocked {
		return res, want
	}

	// The head of the queue gets the door next, so it has no other reader to join.
	if a.entry.Predecessor != nil && keys.IsForReader(a.Name, want.Value) {
		stop := a.client.followDoor(a.Name)
		defer stop()
	}
	return a.awaitTurn()
}

// enterQueue joins the queue, or acquires the lock if it has become free in the meantime.
func (a *agent) enterQueue(limit etcd.Limit, want holds.Want) result {
	c := a.client
	a.reservation.UseLease(nil) // the previous attempt may be occupying the last space on a lease
	lease, value, err := a.goal.newEntry(limit, want)
	if err != nil {
		return failure(nil /* lease */, err)
	}
	a.reservation.UseLease(lease)

	// An entry's key names its lease, so the previous Entry can be reused only with the same lease.
	if a.entry == nil || a.entry.Lease != lease {
		a.closeEntry()
		a.entry = queue.New(c.etcd, a.Name, a.goal.locks(), lease, a.Woken)
	}

	// Mark the client as joining before the request, so that neither the entry nor an immediate
	// handoff is mistaken for a leftover.
	const joining = 0 // in place of the entry's revision, which isn't known yet
	a.reservation.SetEntryRevision(joining)

	token, err := a.entry.Enter(c.etcd.Patiently(c.open), want, value)
	res := resultOf(holds.Grant{Reservation: a.reservation, Lease: lease}, token, err)
	if res.outcome == blocked { // the client is now in the queue
		a.reservation.SetEntryRevision(a.entry.Created)
		a.goal.entered(a.entry)
	}
	return res
}

// awaitTurn takes steps in the queue until the client is no longer blocked.
func (a *agent) awaitTurn() (result, holds.Want) {
	for {
		res, want, pause := a.step()
		if res.outcome != blocked {
			return res, want
		}
		if pause > 0 {
			a.sleep(pause)
		}
	}
}

// step applies pending watch events, and then executes the step that the queue entry chooses. If
// the client is still blocked, the next step is due when the agent is woken or the returned pause
// has elapsed.
func (a *agent) step() (res result, want holds.Want, pause time.Duration) {
	entry := a.entry
	entry.Update()
	want, wanted := a.client.names.FirstWant(a.Name)

	// A lock always fits, except for a handed-off slot beyond the first waiter's slot count.
	lock, fits := a.goal.pick(entry, want)
	a.reservation.Report(holds.Obstacle{
		Taken:         true,
		Holder:        string(lock.Value),
		HolderIsStale: entry.Predecessor != nil, // only the first waiter watches the lock
	})

	if err := context.Cause(a.client.open); err != nil { // the client is closing
		return failure(entry.Lease, err), want, 0
	}
	if entry.Err != nil {
		return failure(entry.Lease, entry.Err), want, 0
	}

	// A slot that doesn't fit is still accepted, but isn't passed on to the first waiter.
	step := entry.Step(lock, want, wanted && fits)
	if step.Acquires() {
		// Only such a step starts a turn. NextWant may scan all the waiters, which would be too
		// slow to repeat whenever one of them wakes the agent.
		next, _ := a.reservation.NextWant()
		if next != want {
			return result{outcome: blocked}, next, 0 // that waiter may need a different step
		}
	}

	switch step {
	case queue.Leave:
		return result{outcome: unwanted, grant: holds.Grant{Lease: entry.Lease}}, want, 0
	case queue.EnterAgain: // agent.acquire retries after this error
		return failure(entry.Lease, queue.ErrLost), want, 0
	case queue.AcceptHandoff: // the handoff may have been for a waiter other than the first
		want = entry.HandedTo(lock)
	}

	res, pause = a.goal.execute(entry, a.reservation, step, lock, want)
	if res.outcome == failed && (a.client.Closing() || etcd.Classify(res.err).Transient) {
		// Stay in the queue. If the client is closing, the next step reports that.
		return result{outcome: blocked}, want, etcd.MaxBackoff
	}
	return res, want, pause
}

// give passes the lock to the waiter that it is for, or releases it if that waiter has given up or
// the lease has been lost.
func (a *agent) give(g holds.Grant, want holds.Want) {
	c := a.client
	given := g.Give(a.reservation, want)
	if !given {
		c.releaseGrant(c.etcd.Within(c.live), g, a.entry)
	}
}

// fail returns err to every waiter.
func (a *agent) fail(err error) {
	if a.client.names.Status(a.Name).Obstacle.Taken {
		// etcd has accepted the request that found the obstacle. A Retrier needs to know that,
		// because it gives up on a call that is rejected from the start.
		err = rejectedMidWait{err}
	}
	a.reservation.Fail(err)
}

// leave cleans up after attempts that used the given lease, which may be nil, and gives up the
// reservation. It deletes the queue entry, and releases any lock that the client has been granted
// in the meantime.
func (a *agent) leave(lease *etcd.Lease) {
	c := a.client
	if lease == nil || !lease.Alive() { // any keys will be deleted with the lease
		a.reservation.Yield()
		return
	}

	limit := c.etcd.Within(c.live)
	mirror := a.goal.locks()
	readLocks := mirror.Read()
	entryKey := keys.Entry(a.Name, int64(lease.ID))
	lastKnown := a.entry.Forget() // a.entry may be nil
	locks, err := c.removeEntry(limit, readLocks, entryKey, lastKnown)
	if err != nil {
		lease.NoteLeftover(a.Name) // leave it to the janitor
	}

	for _, lock := range locks {
		if lock.Lease != int64(lease.ID) {
			continue // someone else's
		}
		if string(lock.Key) == a.Name { // a plain lock, whose release gives up the reservation
			a.reservation.UseLease(lease.Reserve())
			grant := holds.Grant{Reservation: a.reservation, Lease: lease, Token: lock.ModRevision}
			c.releaseGrant(limit, grant, nil /* entry */)
			return
		}
		if c.names.Status(string(lock.Key)).Token == lock.ModRevision {
			continue // the slot is held, kept by a closing client, or being released
		}
		c.releaseLeftover(limit, lock, lease) // a slot, whose name the agent hasn't reserved
	}
	a.reservation.Yield()
}

// removeEntry deletes the queue entry with this key. It runs the read operation in the same
// transaction, and returns the keys that the operation found.
//
// The entry argument is the key's last known state, or nil. The deletion is conditional on that
// state, so that a delayed request can't remove a later entry. If the condition fails, removeEntry
// tries again with the entry's current state.
func (c *Client) removeEntry(
	limit etcd.Limit, read *pb.RequestOp, key string, entry *mvccpb.KeyValue,
) ([]*mvccpb.KeyValue, error) {
	for {
		r := c.etcd.Commit(limit, &pb.TxnRequest{
			Compare: []*pb.Compare{keys.Unchanged(key, entry.GetModRevision())},
			Success: []*pb.RequestOp{read, keys.Delete(key)},
			Failure: []*pb.RequestOp{read, keys.Get(key)},
		})
		switch {
		case r.Err != nil:
			return nil, r.Err
		case r.Value.Succeeded:
			return r.Value.Responses[0].GetResponseRange().GetKvs(), nil
		}
		entry = keys.At(r.Value, 1)
	}
}

// sleep blocks until the agent is woken, for at most d. UntilWoken means no time limit.
func (a *agent) sleep(d time.Duration) {
	var timeout <-chan time.Time
	if d < syncutil.UntilWoken {
		timeout = time.After(d)
	}

	select {
	case <-a.Woken:
	case <-timeout:
	}
}

func (a *agent) closeEntry() {
	if a.entry != nil {
		a.entry.Close()
		a.entry = nil
	}
}
