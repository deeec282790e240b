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

// A trial is one cell of the matrix: one call, made by its own client with one setup and TTL.
type trial struct {
	*world
	call  call
	setup setup
	ttl   time.Duration

	restarts bool // the trial also creates a client during the failure, which is too slow to do in all of them

	newClient func() (locker.Client, error)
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
	if t.newClient, err = t.setup.constructor(t.world, subjects, t.ttl); err != nil {
		return err
	}
	t.client, err = t.newClient()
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
		if t.held = t.client.Lock(t.heldName, ours, nil); t.held.Err != nil {
			return t.held.Err
		}
	}
	t.paused, err = t.begin(t.client, t.holder)
	return err
}

// succeed expects the call to succeed, on the existing client and possibly on a new one.
func (t *trial) succeed() error {
	if !t.restarts {
		return t.complete(t.client)
	}
	existing := make(chan error)
	go func() { existing <- wrap("existing client", t.complete(t.client)) }()
	c, err := t.newClient()
	if err == nil {
		err = errors.Join(t.complete(c), closeIntact(c))
	}
	return errors.Join(<-existing, wrap("new client", err))
}

// survive expects the paused call to succeed.
func (t *trial) survive(s situation) (err error) {
	if s.holderLost {
		err = t.paused.resume(holderTTL + expiry)
	} else {
		err = t.paused.finish()
	}
	return errors.Join(err, closeIntact(t.client))
}

// closeIntact closes a client, which must not have lost any lock.
func closeIntact(c locker.Client) error {
	if s := c.Stats(); s.LostLease+s.LostKey > 0 {
		return errors.Join(fmt.Errorf("the client lost %d locks", s.LostLease+s.LostKey), closeInTime(c))
	}
	return closeInTime(c)
}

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
	if !s.othersProceed || t.ttl > t.duration {
		return t.giveUp()
	}
	yielded := make(chan error)
	go func() { yielded <- t.yield() }()
	return errors.Join(t.giveUp(), <-yielded)
}

// giveUp expects both the paused call and a new one to return promptly during an outage.
func (t *trial) giveUp() error {
	limit := func(u *use) time.Duration {
		if t.call.noContext || u.acquired.Load() {
			return timeout + prompt
		}
		return prompt
	}
	paused := make(chan error)
	go func() { paused <- wrap("paused call", t.paused.abort(limit(t.paused))) }()

	u := t.newUse(t.client)
	ctx, cancel := context.WithTimeout(u.ctx, 100*time.Millisecond)
	defer cancel()
	u.ctx = ctx
	u.start(t.call)
	<-ctx.Done()
	err := u.abort(limit(u))
	if err == nil && u.err == nil {
		err = errors.New("the call succeeded without etcd")
	}
	if err == nil && !u.acquired.Load() && errors.Is(u.err, locker.ErrLost) {
		err = fmt.Errorf("the call mistook the outage for a lost lock: %w", u.err)
	}
	return errors.Join(<-paused, wrap("new call", err))
}

// yield expects a partitioned client to report the loss of its lock before another client can
// acquire it, and the lock to be available soon after the TTL.
func (t *trial) yield() error {
	r := t.rival.WaitAtMost(t.ttl+expiry).LockWait(t.t.Context(), t.heldName, theirs, nil)
	if r.Err == nil && t.held.Held() {
		return errors.New("two clients hold the lock")
	}
	return errors.Join(r.Err, r.Unlock())
}

// recover expects the call to succeed after an outage.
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
	return errors.Join(t.complete(t.client), closeInTime(t.client))
}

// recoverBy expects a client to acquire a lock again by the deadline.
func (w *world) recoverBy(c locker.Client, deadline time.Time) error {
	for {
		r := c.WaitAtMost(max(time.Until(deadline), 1)).Lock(w.newName(), ours, nil)
		if r.Msg == locker.Success {
			return nil
		}
		if time.Now().After(deadline) {
			return fmt.Errorf("the client did not recover within %v: %w", recovery, r.Err)
		}
		time.Sleep(50 * time.Millisecond)
	}
}

func wrap(what string, err error) error {
	if err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	return nil
}
