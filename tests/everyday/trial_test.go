package everyday

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker"
)

// The time limits of the expectations.
const (
	// prompt is how long a call may take to return once its context is done. A call that has to
	// release a lock, or takes no context, gets the client's timeout on top.
	prompt = 500 * time.Millisecond

	// progress is how long a call may take to reach its midpoint, and from there to finish, while
	// etcd has quorum. Share alone waits 3 s for other replicas.
	progress = 10 * time.Second

	// notice is how long Contended may take to be closed once etcd shows a waiter and the failover,
	// if there is one, is over.
	notice = 2 * time.Second

	// staleWatch is how long an idle client may take to move its watches off a failed member.
	staleWatch = 4 * time.Second

	// failover adds the login that the move needs if the auth token has expired. A login that
	// reaches a frozen member is resent within 3 s.
	failover = staleWatch + 3*time.Second

	// recovery is how soon after an outage a client must acquire a lock again.
	recovery = 5 * time.Second

	// expiry is how long after its TTL a dead client's lock may still be held.
	expiry = 2 * time.Second
)

// outageDeadline is the timeout of the context that a new call gets during an outage.
const outageDeadline = 100 * time.Millisecond

// A trial is one cell of the matrix: one call, made by its own client with one setup and TTL.
type trial struct {
	*world
	call  call
	setup setup
	ttl   time.Duration

	// restarts makes the trial also create a client during the failure, which is too slow to do in
	// all of them.
	restarts bool

	newClient constructor
	client    locker.Client
	paused    *use          // at its midpoint when the situation begins
	held      locker.Report // a lock that the client holds when an outage begins
	heldName  string
}

func (t *trial) String() string {
	return fmt.Sprintf("%s, %s, TTL %v", t.call.name, t.setup.name, t.ttl)
}

// connect creates the client under test.
func (t *trial) connect() (err error) {
	t.newClient, err = t.setup.constructor(t.world, subjects, t.ttl)
	if err != nil {
		return err
	}

	t.client, err = t.newClient(context.Background())
	t.t.Cleanup(func() { t.client.Close() })
	return err
}

// prepare connects to the healthy cluster, and runs the call to its midpoint.
func (t *trial) prepare(s situation) (err error) {
	if err := t.connect(); err != nil {
		return err
	}

	if s.outage {
		t.heldName = t.newName()
		t.held = t.client.Lock(t.heldName, ours, nil)
		if t.held.Err != nil {
			return t.held.Err
		}
	}

	t.paused, err = t.begin(t.client, t.holder)
	return err
}

// succeed expects the call to succeed, on the existing client and possibly on a new one.
//
// Guarantee: every call works while etcd has quorum.
func (t *trial) succeed() error {
	if !t.restarts {
		return t.complete(t.client)
	}

	existing := make(chan error)
	go func() { existing <- wrap("existing client", t.complete(t.client)) }()
	err := t.completeOnNewClient()
	return errors.Join(<-existing, wrap("new client", err))
}

func (t *trial) completeOnNewClient() error {
	c, err := t.newClient(context.Background())
	if err != nil {
		return err
	}

	err = t.complete(c)
	return errors.Join(err, closeIntact(c))
}

// survive expects the paused call to succeed.
//
// Guarantee: a waiter gets the lock when its holder releases it or, if the holder dies, when the
// TTL expires.
func (t *trial) survive(s situation) (err error) {
	if s.holderLost {
		err = t.paused.resume(holderTTL + expiry)
	} else {
		err = t.paused.finish()
	}
	return errors.Join(err, closeIntact(t.client))
}

// closeIntact closes a client, which must not have lost any lock.
//
// Guarantee: locks survive an etcd leader failover, or one crashed, hung or unreachable member.
func closeIntact(c locker.Client) error {
	stats := c.Stats()
	closeErr := closeInTime(c)

	if lost := stats.LostLease + stats.LostKey; lost > 0 {
		return errors.Join(fmt.Errorf("the client lost %d locks", lost), closeErr)
	}
	return closeErr
}

// closeInTime closes a client.
//
// Guarantee: a method that takes no context returns within the client's timeout plus [prompt].
func closeInTime(c locker.Client) error {
	closed := make(chan error, 1)
	go func() { closed <- c.Close() }()

	select {
	case err := <-closed:
		return err
	case <-time.After(timeout + prompt):
		return fmt.Errorf("the client did not close within %v", timeout+prompt)
	}
}

// endure runs the checks that apply during an outage.
func (t *trial) endure(s situation) error {
	leaseOutlastsOutage := t.ttl > t.duration
	if !s.othersProceed || leaseOutlastsOutage {
		return t.giveUp() // no other client can take over the lock
	}

	yielded := make(chan error)
	go func() { yielded <- t.yield() }()
	err := t.giveUp()
	return errors.Join(err, <-yielded)
}

// giveUp expects both the paused call and a new one to return promptly during an outage.
func (t *trial) giveUp() error {
	paused := make(chan error)
	go func() { paused <- wrap("paused call", t.abortPromptly(t.paused)) }()
	err := t.failNewCall()
	return errors.Join(<-paused, wrap("new call", err))
}

// abortPromptly cancels a call's context.
//
// Guarantee: a method returns when its context is done. Releases, and methods that take no context,
// may take the client's timeout on top.
func (t *trial) abortPromptly(u *use) error {
	mustRelease := u.acquired.Load()
	if t.call.noContext || mustRelease {
		return u.abort(timeout + prompt)
	}
	return u.abort(prompt)
}

// failNewCall expects a call that starts during an outage to fail.
//
// Guarantee: if etcd cannot determine whether a lock is free, the result is an error.
func (t *trial) failNewCall() error {
	u := t.newUse(t.client)
	ctx, cancel := context.WithTimeout(u.ctx, outageDeadline)
	defer cancel()
	u.ctx = ctx

	u.start(t.call)
	<-ctx.Done()
	if err := t.abortPromptly(u); err != nil {
		return err
	}

	if u.err == nil {
		return errors.New("the call succeeded without etcd")
	}
	hadLock := u.acquired.Load()
	if !hadLock && errors.Is(u.err, locker.ErrLost) {
		return fmt.Errorf("the call mistook the outage for a lost lock: %w", u.err)
	}
	return nil
}

// yield has the rival take over the lock of a partitioned client.
//
// Guarantee: a holder that cannot renew its lease learns of the loss before another client can
// acquire the lock, and the lock is available soon after the TTL.
func (t *trial) yield() error {
	r := t.rival.WaitAtMost(t.ttl+expiry).LockWait(t.t.Context(), t.heldName, theirs, nil)
	if r.Err == nil && t.held.Held() {
		return errors.New("two clients hold the lock")
	}
	return errors.Join(r.Err, r.Unlock())
}

// recover expects the call to succeed after an outage.
//
// Guarantee: a client that has lost its lease creates a new one for future locks.
func (t *trial) recover(deadline time.Time) error {
	if err := t.recoverBy(t.client, deadline); err != nil {
		return err
	}

	if check := t.paused.afterOutage; check != nil {
		ctx, cancel := context.WithTimeout(t.t.Context(), progress)
		defer cancel()
		if err := check(ctx); err != nil {
			return wrap("paused call", err)
		}
	}

	err := t.complete(t.client)
	return errors.Join(err, closeInTime(t.client))
}

// recoverBy expects a client to acquire a lock again by the deadline.
func (w *world) recoverBy(c locker.Client, deadline time.Time) error {
	for {
		left := max(time.Until(deadline), time.Nanosecond)
		r := c.WaitAtMost(left).Lock(w.newName(), ours, nil)
		if r.Msg == locker.Success {
			return nil
		}

		if time.Now().After(deadline) {
			return fmt.Errorf("the client did not recover within %v: %w", recovery, r.Err)
		}
		time.Sleep(minPoll)
	}
}

func wrap(what string, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}
