package simulation

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
)

// inexcusable reports whether a call had no reason to fail with err in a settled simulation.
func (s *simulation) inexcusable(err error) bool {
	timedOut := errors.Is(err, locker.ErrNoAnswer)
	return s.settled() && s.unless(laggingMember, s.lagging && timedOut) && s.unless(overloaded, s.busy > 0 && timedOut)
}

// checkFailure checks that an acquisition failed only because the client was closed, the call's
// context is done, or the lock was held. It applies once the simulation has settled. A wait that
// times out while etcd is reliable must also be a [locker.LockDenied]. checkFailure locks u.mu.
func (u *user) checkFailure(began time.Time, err error, names ...string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if err == nil {
		return
	}
	took, timedOut := time.Since(began), errors.Is(err, locker.ErrNoAnswer)
	if !u.deadline.IsZero() { // the rest of the time went into leaving the queue
		took = min(took, u.deadline.Sub(began))
	}
	u.note("client %s fails to acquire %s after waiting %v: %v", u.client.name, strings.Join(names, ", "), took, err)
	denied, expired := errors.As(err, new(locker.LockDenied)), errors.Is(err, context.DeadlineExceeded)
	recent := began.Add(-time.Second) // the lock may have been handed off just before the call
	takenAway := slices.ContainsFunc(names, func(name string) bool { return u.lock(name).takenAway(recent) })
	roundTrip := 2 * (u.client.latency + time.Millisecond) // simnet adds up to a millisecond
	switch {
	case errors.Is(err, locker.ErrClosed):
	case !denied && !errors.Is(err, context.Canceled) && (!expired || timedOut) && u.inexcusable(err) &&
		u.unless(beforeFirstProbe, !u.reliable() && timedOut && took < max(4*roundTrip, 25*time.Millisecond)+roundTrip) &&
		u.unless(keyTakenAway, takenAway) &&
		u.unless(delayedResponse, delayed && timedOut && took < timeout):
		u.broken("client %s failed to acquire %s although etcd is responding: %v", u.client.name, strings.Join(names, ", "), err)
	case expired && u.reliable() && u.settledFor() >= time.Since(began):
		u.outcomes["timeouts while etcd is reliable"]++
		// A reader's attempt, which may follow that of another reader, takes eight round trips.
		short := func(turns int) bool { return took <= time.Duration(8*turns)*2*u.client.latency+20*time.Millisecond }
		if (!denied || timedOut) && u.unless(shortWait, short(1)) && u.unless(keyTakenAway, takenAway) &&
			u.unless(delayedResponse, delayed) && u.unless(callersInTurn, isSlot(names[0]) && short(u.client.users)) {
			u.broken("client %s waited %v for %s, and blames etcd although it is responding: %v", u.client.name, took, strings.Join(names, ", "), err)
		}
	}
}

// checkError checks that a call failed only because it was canceled or its client was closed. It
// applies once the simulation has settled.
func (u *user) checkError(c *call, method, name string, err error) {
	canceled := c.canceled && (errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded))
	closed := !u.client.closing.IsZero() && errors.Is(err, locker.ErrClosed)
	if err != nil && !canceled && !closed && u.inexcusable(err) {
		u.broken("client %s: %s of %s failed although etcd is responding: %v", u.client.name, method, name, err)
	}
}
