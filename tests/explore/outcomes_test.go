package explore

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/protocol"
)

// mayReturnLocked reports whether something that has happened to this call or its client explains
// err. ran reports whether the call acquired the lock.
func (u *user) mayReturnLocked(ran bool, err error) bool {
	c := u.client
	failedTry := !ran && !u.waits

	switch {
	case errors.Is(err, locker.ErrClosed) && c.closing:
		return true
	case errors.Is(err, context.Canceled) && u.isCanceledLocked():
		return true
	case errors.Is(err, failure.ErrTwoClusters) && u.newCluster:
		return true
	case u.foundForeignKeyLocked(err):
		return true
	case errors.Is(err, locker.ErrLost):
		return c.isUnreachableLocked() || c.robbed
	case errors.Is(err, locker.ErrNoAnswer):
		delayedTry := failedTry && c.isDelayedLocked()
		return c.isUnreachableLocked() || delayedTry
	default:
		return errors.Is(err, context.DeadlineExceeded) && failedTry
	}
}

// foundForeignKeyLocked reports whether err correctly complains about the key that the "take"
// disturbance wrote. That key has no lease, so a semaphore attributes it to another program.
func (u *user) foundForeignKeyLocked(err error) bool {
	var foreign protocol.ForeignKeyError
	if !errors.As(err, &foreign) {
		return false
	}
	return slices.ContainsFunc(u.versions, func(v version) bool { return v.key == foreign.Key && v.owner == "" })
}

// isCanceledLocked reports whether the call's context has been canceled.
func (u *user) isCanceledLocked() bool { return !u.gaveUp.IsZero() }

// isUnreachableLocked reports whether the client has had a fault that a resend can't hide.
func (c *client) isUnreachableLocked() bool { return c.impaired || c.delay >= slow }

// isDelayedLocked reports whether the client may have had to wait for one of its messages.
func (c *client) isDelayedLocked() bool { return c.impaired || c.delay >= late || c.unresponsive > 0 }

// mayFailLocked reports whether the call was canceled or its client was closed or unreachable.
// Unlike a brief delay, these faults excuse even a waiting call.
func (u *user) mayFailLocked() bool {
	return u.client.isUnreachableLocked() || u.client.closing || u.isCanceledLocked()
}

// isAffectedLocked reports whether any fault, however small, has hit this call or its client.
func (u *user) isAffectedLocked() bool {
	return u.mayFailLocked() || u.client.isDelayedLocked() || u.client.robbed
}

// checkCalls checks the outcomes of the calls once they have all returned.
func (h *history) checkCalls() {
	h.mu.Lock()
	defer h.mu.Unlock()

	h.checkDurationLocked()
	for _, u := range h.users {
		u.checkOutcomeLocked()
	}
}

// checkDurationLocked checks how long the calls took together.
//
// Guarantee: if no message is late, clients wait for nothing but messages. A longer run means that
// a notification was missed and only a periodic read revealed the change.
func (h *history) checkDurationLocked() {
	waitsForTimer := slices.ContainsFunc(h.users, func(u *user) bool { return u.polls || u.expires })
	heldUp := h.hadLateMessageLocked() || h.rested || h.disturbed || delayed
	if waitsForTimer || heldUp {
		return
	}

	if took := time.Since(h.start); took > pauses {
		h.broken("the calls took %v, although no message was late", took)
	}
}

// checkOutcomeLocked checks whether a call acquired the lock.
//
// Guarantee: a waiting call acquires the lock, and when several calls race for a free lock, one of
// them wins.
func (u *user) checkOutcomeLocked() {
	unfinished := u.ended == 0                      // already reported by [history.explore]
	mayStandBy := u.polls                           // a replica need not get the job or a partition
	affectedTry := !u.waits && u.isAffectedLocked() // even a brief delay can make it fail
	if unfinished || mayStandBy || affectedTry || u.mayFailLocked() {
		return
	}
	u.outcomeChecked = true

	// DoAll gives up if it loses one lock while it acquires the other.
	lostOtherLock := u.call.name == "DoAll" && u.client.robbed && errors.Is(u.err, locker.ErrLost)
	if u.succeeded || lostOtherLock || u.foundForeignKeyLocked(u.err) {
		return
	}

	switch {
	case u.waits:
		u.broken("%s of %s returned without the lock: %v", u.call.name, u.name, u.err)
	case !u.metOperator && !slices.ContainsFunc(u.users, u.blockedByLocked):
		u.broken("%s of %s was rejected, but no conflicting call acquired the lock", u.call.name, u.name)
	}
}

// operatorHasDoorLocked reports whether the "take" disturbance has replaced the door. That blocks
// readers too, even if the door was a reader's.
func (h *history) operatorHasDoorLocked() bool {
	door := h.keys[keys.Door(lock)]
	return door != nil && door.Lease == 0
}

// blockedByLocked reports whether the other call justifies rejecting this one.
func (u *user) blockedByLocked(other *user) bool {
	startedAfterward := other.called > u.ended
	if !u.conflicts(other) || startedAfterward {
		return false
	}
	if other.isAffectedLocked() {
		return true // it may have put a key without acquiring the lock, and the key may outlast it
	}

	// It must have acquired the lock, before or afterward, because two callers must not reject each
	// other.
	overlapped := other.ended >= u.called
	mayStillHold := overlapped || other.leaves
	return other.succeeded && mayStillHold
}

// conflicts reports whether other is a different user, whose call can't share the lock with u's.
func (u *user) conflicts(other *user) bool {
	bothRead := u.reads() && other.reads()
	return other != u && !bothRead
}

// checkDenial checks the result of a TryLock method. It returns r without a LockDenied, because
// contention needs no fault to explain it.
//
// Guarantee: the error is nil only if the call acquired the lock, and a LockDenied comes alone.
func (u *user) checkDenial(r locker.Report) locker.Report {
	if (r.Msg == locker.Success) != (r.Err == nil) {
		u.broken("%s of %s returned %s with the error %v", u.call.name, u.name, r.Msg, r.Err)
	}

	denied, ok := errors.AsType[locker.LockDenied](r.Err)
	if !ok {
		return r
	}
	interrupted := errors.Is(r.Err, context.Canceled) || errors.Is(r.Err, context.DeadlineExceeded)
	if interrupted || r.Err.Error() != denied.Error() {
		u.broken("%s of %s reported both contention and another error: %v", u.call.name, u.name, r.Err)
	}
	r.Err = nil
	return r
}

// returned checks that a call returned in time, and that a fault explains its error, if any. ran
// reports whether the user held the lock.
func (u *user) returned(ran bool, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.note("%s: %s returned %t, %v", u.name, u.call.name, ran, err)
	u.checkPromptLocked()

	if ran {
		u.checkReleaseAwaitedLocked()
	} else {
		u.err = err
	}
	if err != nil && !u.mayReturnLocked(ran, err) {
		u.broken("%s of %s failed with an error that no fault explains: %v", u.call.name, u.name, err)
	}
}

// checkPromptLocked checks how long an acquisition or a release took.
//
// Guarantee: a non-waiting acquisition or a release returns within the client's timeout plus
// [grace]. A waiting or long-running call gets that much time after its context is canceled.
func (u *user) checkPromptLocked() {
	since := u.limitedSinceLocked()
	if since.IsZero() {
		return
	}

	limit := timeout + grace
	if u.stored.After(since) {
		// The release has its own timeout, which starts once the tick is stored.
		limit += min(u.stored.Sub(since), timeout)
	}
	if took := time.Since(since); took > limit {
		u.broken("%s: %s took %v", u.name, u.call.name, took)
	}
}

// limitedSinceLocked returns when the call's time limit started, or zero if it has none.
func (u *user) limitedSinceLocked() time.Time {
	stillWaiting := u.waits && !u.succeeded
	if !u.longRunning && !stillWaiting {
		return u.since
	}

	if !u.isCanceledLocked() {
		return time.Time{} // there is no limit until the context is canceled
	}
	if u.gaveUp.Before(u.since) {
		return u.since
	}
	return u.gaveUp
}
