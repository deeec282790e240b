package protocol

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// LockWait blocks until it acquires a lock. It also returns the obstacle that it waited for, if
// any. If the call succeeds, that obstacle is a past one; see [holds.Obstacle].
func (c *Client) LockWait(outer context.Context, name, value string, quit <-chan bool) (*holds.Hold, holds.Obstacle, error) {
	h, obstacle, err := c.await(c.etcd.Patiently(outer), name, c.names.Join(name, holds.Want{Value: value}, quit))
	if err != nil {
		obstacle = c.wrapUp(outer, obstacle, err, func(limit etcd.Limit) string {
			kv, _, _ := c.etcd.Read(limit, name)
			return string(keys.OrZero(kv).Value)
		}, name)
	}
	return h, obstacle, err
}

// maxWrapUp limits how long a failed wait may take to look up the holder and leave the queue.
const maxWrapUp = 250 * time.Millisecond

// wrapUp does two things before a wait returns the error err. It skips both if etcd is
// unresponsive, or if the caller canceled the wait and so wants to return now.
//
// First, it refreshes o.Holder if that may be stale, because the error is shown to someone who
// wants to know who holds the lock. The holder function reads the current value, and returns "" if
// it can't. That function is nil for a semaphore.
//
// Second, it waits for the client to withdraw from the given names. Many programs exit on an error
// without closing the client, and a queue entry or a door that they left behind would block the
// lock until their lease expired.
func (c *Client) wrapUp(outer context.Context, o holds.Obstacle, err error, holder func(etcd.Limit) string, names ...string) holds.Obstacle {
	if outer.Err() == context.Canceled || errors.Is(err, etcd.ErrNoAnswer) || !c.responding(o) {
		return o
	}
	ctx, cancel := context.WithTimeout(c.open, maxWrapUp) // not extended by a process pause
	defer cancel()
	if o.Taken && o.Behind && holder != nil {
		o.Holder = cmp.Or(holder(c.etcd.Within(ctx)), o.Holder)
	}
	for _, name := range names {
		select {
		case <-c.names.Withdrawn(name):
		case <-ctx.Done():
		}
	}
	return o
}

// responding reports whether etcd seems to be responding at the end of a wait that ran into o. A
// client that is blocked by another holder sends few requests, so it expects longer silences.
func (c *Client) responding(o holds.Obstacle) bool {
	if o.Taken {
		return c.LastErr() == nil && c.etcd.SinceResponse() < maxSilence
	}
	return !c.Unresponsive(time.Time{})
}

// blameHolder decides whether a failed wait should be reported as blocked by another holder, although
// that holder has just released the lock. If so, it turns the past obstacle o back into a current
// one.
//
// It does so if the caller gave up before the client's next request could complete, because the
// caller spent its time waiting for other holders. The exception is when etcd has been unresponsive
// since the obstacle was cleared.
func (c *Client) blameHolder(outer context.Context, o holds.Obstacle) holds.Obstacle {
	if o.Exists() && !o.Taken && outer.Err() != nil && !c.Unresponsive(o.Cleared) {
		o.Taken, o.Cleared = true, time.Time{}
	}
	return o
}

// maxSilence is the longest expected gap between responses from a healthy etcd while the client is
// in a queue. A queued client reads a key every 2.5 s.
const maxSilence = 3 * time.Second

// await blocks until the waiter w receives the lock or an error. It gives up if the client closes,
// if limit's context is done, or if limit's deadline passes and can't be extended.
func (c *Client) await(limit etcd.Limit, name string, w *holds.Waiter) (*holds.Hold, holds.Obstacle, error) {
	timer := time.NewTimer(time.Until(limit.Deadline))
	defer timer.Stop()
	var err error
	for err == nil {
		select {
		case o := <-w.Outcome:
			return c.waitResult(o)
		case <-limit.Ctx.Done():
			err = context.Cause(limit.Ctx)
		case <-c.open.Done():
			err = context.Cause(c.open)
		case <-timer.C:
			more := limit.Patience
			// While the client is queued or holds the lock, the wait survives an etcd outage. In
			// any other state, it continues only if the etcd client grants an extension.
			if state := c.names.Status(name).State; state != holds.Queued && state != holds.Held {
				more = c.etcd.Extension(limit)
			}
			if timer.Reset(more); more <= 0 {
				err = etcd.ErrNoAnswer
			}
		}
	}
	status := c.names.Status(name)
	obstacle := c.blameHolder(limit.Ctx, w.Met(status.Obstacle))
	obstacle.Err = c.etcd.LastErr()
	if c.etcd.SinceResponse() >= maxSilence && limit.Ctx.Err() == context.DeadlineExceeded && status.Queue != nil {
		err = fmt.Errorf("%w: %w", etcd.ErrNoAnswer, err)
	}
	if c.unhealthy() && status.Hold == nil { // the holder is only known from before the outage
		obstacle.Taken = false
	}
	if !c.names.Leave(name, w) { // the outcome arrived at the same moment
		return c.waitResult(<-w.Outcome)
	}
	return nil, obstacle, err
}

// waitResult converts a waiter's outcome to the results of LockWait.
func (c *Client) waitResult(o holds.Outcome) (*holds.Hold, holds.Obstacle, error) {
	if o.Err != nil {
		return nil, holds.Obstacle{}, o.Err
	}
	h, err := c.checkAcquired(o.Hold)
	return h, holds.Obstacle{Taken: o.Waited}.Past(), err
}
