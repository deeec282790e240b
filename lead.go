package locker

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Lead runs a leader election among all clients that call it with the same name. It blocks until
// this client acquires the lock, then calls fn, which acts as the leader until it returns. If value
// identifies this replica, other clients can find the leader with [Client.Get] or [Client.Follow],
// except during a forced release, when they see "locker release on HOST:PID".
//
// fn's context is canceled when the lock is lost, ctx is done, or the client is closed. If fn
// returns while the lock is still held, Lead releases the lock and returns fn's error. If fn
// returns after the lock was lost, Lead discards fn's error and campaigns again, calling fn with a
// new fencing token once it is reelected.
//
// When ctx is done, Lead returns fn's result if fn was running, and the context's error otherwise.
// It returns [ErrClosed] if the client is closed. As in [Client.Do], the error from a failed
// release, such as [ErrLost], is joined to fn's result.
//
// Lead keeps retrying through an etcd outage or a restore from backup. It also retries, and logs a
// warning, while etcd is out of space. If etcd rejects its first requests for another reason, such
// as a missing permission, Lead returns that error immediately. If etcd starts rejecting requests
// later, Lead logs a warning, and returns the error only if it persists for a minute.
func (c Client) Lead(ctx context.Context, name, value string, fn func(ctx context.Context, token int64) error) error {
	name, value = own(name), own(value)
	if fn == nil {
		return errNoFunction
	}
	c.maxWait = unlimitedWait // ignore WaitAtMost, in this copy of the Client only
	if err := c.checkWait(ctx, name, value); err != nil {
		// The Report counts the call in Stats.Refused, like a LockWait with the same arguments.
		r := c.report(name, time.Now(), nil /* hold */, wrap("wait for lock", name, err))
		return r.Err
	}

	wait := func() Report { return c.LockWait(ctx, name, value, nil /* quit */) }
	work := func(acquired Report) (again bool, err error) {
		r := acquired.forCallback(ctx)
		if r.Msg == Success && ctx.Err() != nil {
			// The lock arrived before the canceled wait could leave the queue.
			hold, _ := r.acquisition()
			c.core.GiveBack(ctx, hold)
			err = withContextErr(ctx, context.Cause(ctx))
			return false, wrap("wait for lock", name, err)
		}

		err, unlockErr := r.callAndUnlock(ctx, fn)
		return lostWhileOpen(unlockErr), r.classifyErrors(ctx, err, unlockErr)
	}
	return c.lead(ctx, name, wait, work)
}

// lead is the retry loop behind Lead and Share. The wait function acquires a lock. The work
// function uses and releases it, and reports whether to acquire it again unless ctx is done.
func (c Client) lead(ctx context.Context, name string, wait func() Report, work func(Report) (again bool, err error)) error {
	retrier := c.core.NewRetrier(c.prefix + name)
	for {
		r := wait()
		if r.Msg != Success {
			if ctx.Err() != nil {
				return r.Err // it may wrap ctx's cause, which the retrier would blame on etcd
			}

			pause, retry := retrier.Backoff(r.Err)
			if !retry {
				return r.Err
			}
			syncutil.Sleep(ctx, pause)
			continue
		}
		retrier.Accepted() // from now on, even a rejected request is retried for a while

		again, err := work(r)
		if !again || ctx.Err() != nil {
			return err
		}
	}
}
