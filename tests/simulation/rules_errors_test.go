package simulation

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

// mayFail reports whether faults can explain why a call failed with err. Until the simulation has
// settled, they explain any error. It counts an exemption, so rule out the other reasons first.
func (s *simulation) mayFail(err error) bool {
	if !s.settled() {
		return true
	}

	timedOutOnOverload := errors.Is(err, locker.ErrNoAnswer) && s.busy > 0
	return s.exempt(overloaded, timedOutOnOverload)
}

// interruptedByClose reports whether err says that the client is closed, and that is true.
func (u *user) interruptedByClose(err error) bool {
	return errors.Is(err, locker.ErrClosed) && !u.client.open()
}

// pastDeadline reports whether the current operation has a deadline, and has reached it.
func (u *user) pastDeadline() bool { return !u.deadline.IsZero() && !time.Now().Before(u.deadline) }

// A failure is an acquisition that returned an error.
type failure struct {
	names     []string // the keys that the call could have acquired
	err       error
	began     time.Time
	waited    time.Duration
	takenAway bool // an external writer removed one of the keys during the call, or just before
}

func (f failure) denied() bool   { return errors.As(f.err, new(locker.LockDenied)) }
func (f failure) canceled() bool { return errors.Is(f.err, context.Canceled) }
func (f failure) expired() bool  { return errors.Is(f.err, context.DeadlineExceeded) }
func (f failure) noAnswer() bool { return errors.Is(f.err, locker.ErrNoAnswer) }
func (f failure) locks() string  { return strings.Join(f.names, ", ") }

// checkFailure applies the rules for a failed acquisition, unless err is nil. It locks u.mu.
func (u *user) checkFailure(began time.Time, err error, names ...string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if err == nil {
		return
	}

	justBefore := began.Add(-time.Second) // the lock may have been handed off before the call
	f := failure{
		names:     names,
		err:       err,
		began:     began,
		waited:    time.Since(began),
		takenAway: u.anyTakenAway(names, justBefore),
	}
	if !u.deadline.IsZero() { // the rest of the time went into leaving the queue
		f.waited = min(f.waited, u.deadline.Sub(began))
	}
	u.note("client %s fails to acquire %s after waiting %v: %v", u.client.name, f.locks(), f.waited, err)

	if u.interruptedByClose(err) {
		return
	}
	explained := u.checkFailureExplained(f)
	if explained {
		u.checkQuietWait(f)
		u.checkTimeoutBlamesHolder(f)
	}
}

// checkQuietWait checks that in a quiet seed, a wait doesn't fail before its deadline.
func (u *user) checkQuietWait(f failure) {
	if left := time.Until(u.deadline); u.quiet && left > 0 {
		u.broken("client %s stopped waiting for %s with %v left: %v", u.client.name, f.locks(), left, f.err)
	}
}

// checkQuietCall checks that in a quiet seed, Unlock or a call that has run its callback fails only
// because its deadline has passed or its client is closed. It locks u.mu.
func (u *user) checkQuietCall(method string, err error) {
	u.mu.Lock()
	closed := u.interruptedByClose(err)
	u.mu.Unlock()

	expired := u.pastDeadline() && errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, locker.ErrNoAnswer)
	if !closed && !expired {
		u.checkQuietSuccess(method, u.client, err)
	}
}

// checkQuietReturn applies [user.checkQuietCall] to the call that ran f. It locks f.mu.
func (f *callback) checkQuietReturn(method string, err error) {
	if f.calledDetach && errors.Is(err, locker.ErrNotHeld) {
		return // a canceled Detach releases the lock
	}
	f.checkQuietCall(method, err)
}

// checkQuietSuccess checks that a call succeeds in a quiet seed. It locks s.mu.
func (s *simulation) checkQuietSuccess(method string, c *client, err error) {
	if s.quiet && err != nil {
		s.fail("client %s: %s failed although etcd is responding: %v", c.name, method, err)
	}
}

// checkFailureExplained checks that while etcd is responding, an acquisition fails only because the
// lock is held or the call's context is done. It reports whether the rule holds.
func (u *user) checkFailureExplained(f failure) (ok bool) {
	merelyExpired := f.expired() && !f.noAnswer()
	if f.denied() || f.canceled() || merelyExpired {
		return true
	}

	// A lagging member only delays a request, so it never explains a whole timeout.
	gaveUpDuringLag := u.settled() && u.lagging && f.noAnswer() && f.waited < u.timeout
	if u.exempt(laggingMember, gaveUpDuringLag) {
		return true
	}

	gaveUpDuringElection := f.noAnswer() && u.pastDeadline() && time.Since(u.electionAt) <= electionSlack
	if u.exempt(deadlineInElection, gaveUpDuringElection) {
		return true
	}

	if u.mayFail(f.err) {
		return true
	}

	tooShortToSwitchMembers := !u.reliable() && f.noAnswer() && f.waited < u.client.firstProbeTime()
	if u.exempt(beforeFirstProbe, tooShortToSwitchMembers) {
		return true
	}

	if u.exempt(keyTakenAway, f.takenAway) {
		return true
	}

	responseMayBeUnseen := delayed && f.noAnswer() && f.waited < u.timeout
	if u.exempt(delayedResponse, responseMayBeUnseen) {
		return true
	}

	u.broken("client %s failed to acquire %s although etcd is responding: %v", u.client.name, f.locks(), f.err)
	return false
}

// firstProbeTime returns how long after sending a request the client can know of a bad member.
func (c *client) firstProbeTime() time.Duration {
	const (
		overdueRoundTrips = 4
		minOverdue        = 25 * time.Millisecond
	)
	roundTrip := 2 * (c.latency + maxJitter)
	overdue := max(overdueRoundTrips*roundTrip, minOverdue)
	return overdue + roundTrip
}

// checkTimeoutBlamesHolder checks that a wait that times out returns a [locker.LockDenied], and not
// [locker.ErrNoAnswer], if etcd was reliable during the whole call.
func (u *user) checkTimeoutBlamesHolder(f failure) {
	reliableThroughout := u.reliable() && u.settledFor() >= time.Since(f.began)
	if !f.expired() || !reliableThroughout {
		return
	}

	u.outcomes["timeouts while etcd is reliable"]++
	if f.denied() && !f.noAnswer() {
		return
	}

	endedInFirstAttempt := f.waited <= u.client.attemptTime(1)
	if u.exempt(shortWait, endedInFirstAttempt) {
		return
	}

	if u.exempt(keyTakenAway, f.takenAway) {
		return
	}

	if u.exempt(delayedResponse, delayed) {
		return
	}

	endedBeforeItsTurn := isSlot(f.names[0]) && f.waited <= u.client.attemptTime(u.client.users)
	if u.exempt(callersInTurn, endedBeforeItsTurn) {
		return
	}

	u.broken("client %s waited %v for %s, and blames etcd although it is responding: %v",
		u.client.name, f.waited, f.locks(), f.err)
}

// attemptTime returns how long n successive attempts to acquire a lock can take.
func (c *client) attemptTime(n int) time.Duration {
	const (
		roundTrips = 8 // for a reader's attempt, which may follow that of another reader
		margin     = 20 * time.Millisecond
	)
	return time.Duration(n)*roundTrips*c.roundTrip() + margin
}

// checkError checks that while etcd is responding, a non-blocking call fails only because its
// context is done or its client is closed.
func (u *user) checkError(c *call, name string, err error) {
	canceled := c.canceled && isContextErr(err)
	if err == nil || canceled || u.interruptedByClose(err) {
		return
	}

	if u.mayFail(err) {
		return
	}
	u.broken("client %s: %s of %s failed although etcd is responding: %v", u.client.name, c.method, name, err)
}

// checkWatchOutlastsOutage checks that Watch never gives up because etcd is unresponsive, even
// before its first read has succeeded. It applies during the storm too, and locks u.mu.
func (u *user) checkWatchOutlastsOutage(name string, err error) {
	if errors.Is(err, locker.ErrNoAnswer) {
		u.fail("client %s gave up watching %s: %v", u.client.name, name, err)
	}
}

// checkObserverError checks that while etcd is responding, Get, Holders, Watch and Follow fail only
// because the client is closed. verb is "read" or "watch".
func (u *user) checkObserverError(verb, name string, err error) {
	if err == nil || u.interruptedByClose(err) {
		return
	}

	if u.mayFail(err) {
		return
	}
	u.broken("client %s failed to %s %s although etcd is responding: %v", u.client.name, verb, name, err)
}
