package explore

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/protocol"
)

// mayReturnLocked reports whether something that has happened to this call or its client explains err.
// ran reports whether the call acquired the lock. The caller must hold mu, as for everything in
// this file except checkCalls.
func (u *user) mayReturnLocked(ran bool, err error) bool {
	c := u.client
	switch {
	case errors.Is(err, locker.ErrClosed) && c.closes:
		return true
	case errors.Is(err, context.Canceled) && !u.gaveUp.IsZero():
		return true
	case errors.Is(err, failure.ErrTwoClusters) && u.newCluster:
		return true
	case u.foundForeignKeyLocked(err):
		return true
	case errors.Is(err, locker.ErrLost):
		return c.isUnreachableLocked() || c.robbed
	case errors.Is(err, locker.ErrNoAnswer):
		return c.isUnreachableLocked() || !ran && !u.waits && c.isDelayedLocked()
	}
	return errors.Is(err, context.DeadlineExceeded) && !ran && !u.waits
}

// foundForeignKeyLocked reports whether err correctly complains about the key that the "take" disturbance
// wrote. That key has no lease, so a semaphore attributes it to another program.
func (u *user) foundForeignKeyLocked(err error) bool {
	var foreign protocol.ForeignKeyError
	return errors.As(err, &foreign) && slices.ContainsFunc(u.versions, func(v version) bool { return v.key == foreign.Key && v.owner == "" })
}

// isUnreachableLocked reports whether the client has had a fault that a resend can't hide.
func (c *client) isUnreachableLocked() bool { return c.impaired || c.delay >= slow }

// isDelayedLocked reports whether the client may have had to wait for one of its messages.
func (c *client) isDelayedLocked() bool { return c.impaired || c.delay >= late || c.unresponsive > 0 }

// mayFailLocked reports whether the call was canceled or its client was closed or unreachable. Unlike
// a brief delay, these faults excuse even a waiting call.
func (u *user) mayFailLocked() bool {
	return u.client.isUnreachableLocked() || u.client.closes || !u.gaveUp.IsZero()
}

// isAffectedLocked reports whether any fault, however small, has hit this call or its client.
func (u *user) isAffectedLocked() bool {
	return u.mayFailLocked() || u.client.isDelayedLocked() || u.client.robbed
}

// checkCalls checks the outcomes of the calls once they have all returned.
func (h *history) checkCalls() {
	h.mu.Lock()
	defer h.mu.Unlock()
	// If no message is late, clients wait for nothing but messages. A longer run means that a
	// notification was missed and only a periodic read revealed the change.
	polls := slices.ContainsFunc(h.users, func(u *user) bool { return u.polls || u.expires })
	if took := time.Since(h.start); took > pauses && h.worst < late && !h.rested && !h.disturbed && !polls && !delayed {
		h.broken("the calls took %v, although no message was late", took)
	}
	for _, u := range h.users {
		u.checkOutcomeLocked()
	}
}

// checkOutcomeLocked checks that a waiting call acquired the lock, and that a non-waiting call either
// acquired it or was blocked by a conflicting call. It skips:
//   - Jobs and partitions, whose replicas may stay on standby.
//   - Calls that were canceled, or whose client was closed or unreachable.
//   - Non-waiting calls that any fault has affected, since even a brief delay can make them fail.
func (u *user) checkOutcomeLocked() {
	if u.ended == 0 || u.polls || u.mayFailLocked() || !u.waits && u.isAffectedLocked() {
		return
	}
	u.outcomeChecked = true
	switch {
	case u.succeeded || u.foundForeignKeyLocked(u.err):
	case u.call.name == "DoAll" && u.client.robbed && errors.Is(u.err, locker.ErrLost):
		// DoAll gives up if it loses one lock while it acquires the other.
	case u.waits:
		u.broken("%s of %s returned without the lock: %v", u.call.name, u.name, u.err)
	case !slices.ContainsFunc(u.users, u.blockedByLocked):
		u.broken("%s of %s was rejected, but no conflicting call acquired the lock", u.call.name, u.name)
	}
}

// blockedByLocked reports whether the other call justifies rejecting this one. It must have acquired the
// lock, before or afterward, because two callers must not reject each other. A call that a fault
// has affected may have put a key without acquiring the lock, and the key may outlast the call.
func (u *user) blockedByLocked(other *user) bool {
	if other == u || other.called > u.ended || u.reads() && other.reads() {
		return false
	}
	return other.isAffectedLocked() || other.succeeded && (other.ended >= u.called || other.leaves)
}
