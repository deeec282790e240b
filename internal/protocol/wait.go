package protocol

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// LockWait blocks until it acquires a lock. It also returns what was in the way, which is a past
// obstacle if the call succeeds.
func (c *Client) LockWait(outer context.Context, name, value string, quit <-chan bool) (*holds.Hold, holds.Obstacle, error) {
	h, obstacle, err := c.await(c.etcd.Patiently(outer), name, c.names.Join(name, holds.Want{Value: value}, quit))
	return h, c.withHolder(outer, obstacle, func(limit etcd.Limit) string {
		kv, _, _ := c.etcd.Read(limit, name)
		return string(keys.OrZero(kv).Value)
	}), err
}

// holderTimeout limits the read with which a wait that has timed out finds out who holds the lock.
const holderTimeout = 250 * time.Millisecond

// withHolder updates the holder of an obstacle that the client wasn't watching, using the result of
// read unless that is empty. A timeout is worth one more round trip, because its error is shown to
// someone who wants to know the holder. A caller that has canceled the wait wants it to end now.
func (c *Client) withHolder(outer context.Context, o holds.Obstacle, read func(etcd.Limit) string) holds.Obstacle {
	if o.Taken && o.Behind && o.Err == nil && outer.Err() != context.Canceled {
		ctx, cancel := context.WithTimeout(c.open, holderTimeout) // not extended by a process pause
		defer cancel()
		o.Holder = cmp.Or(read(c.etcd.Within(ctx)), o.Holder)
	}
	return o
}

// blame makes a past obstacle the reason for a failed wait if the caller gave up before its next
// request could complete. The caller has then spent its time waiting for other holders, unless etcd
// has been unresponsive since the obstacle was cleared.
func (c *Client) blame(outer context.Context, o holds.Obstacle) holds.Obstacle {
	if o.Exists() && !o.Taken && outer.Err() != nil && !c.Unresponsive(o.Cleared) {
		o.Taken, o.Cleared = true, time.Time{}
	}
	return o
}

// maxSilence is the longest gap between responses from a healthy etcd while the client is in a
// queue, during which it reads a key every 2.5 s.
const maxSilence = 3 * time.Second

// await blocks until the waiter w gets the lock or an error, or reaches its limit.
func (c *Client) await(limit etcd.Limit, name string, w *holds.Waiter) (*holds.Hold, holds.Obstacle, error) {
	timer := time.NewTimer(time.Until(limit.Deadline))
	defer timer.Stop()
	var err error
	for err == nil {
		select {
		case o := <-w.Outcome:
			return c.ended(o)
		case <-limit.Ctx.Done():
			err = context.Cause(limit.Ctx)
		case <-c.open.Done():
			err = context.Cause(c.open)
		case <-timer.C:
			more := limit.Patience
			if state := c.names.Status(name).State; state != holds.Queued && state != holds.Held { // in those two states, a wait survives an outage
				more = c.etcd.Extension(limit)
			}
			if timer.Reset(more); more <= 0 {
				err = etcd.ErrNoAnswer
			}
		}
	}
	status := c.names.Status(name)
	obstacle := c.blame(limit.Ctx, w.Met(status.Obstacle))
	obstacle.Err = c.etcd.LastErr()
	if c.etcd.SinceResponse() >= maxSilence && limit.Ctx.Err() == context.DeadlineExceeded && status.Queue != nil {
		err = fmt.Errorf("%w: %w", etcd.ErrNoAnswer, err)
	}
	if c.unhealthy() && status.Hold == nil { // the holder is only known from before the outage
		obstacle.Taken = false
	}
	if !c.names.Leave(name, w) { // the outcome arrived at the same moment
		return c.ended(<-w.Outcome)
	}
	return nil, obstacle, err
}

// ended converts a waiter's outcome to the results of LockWait.
func (c *Client) ended(o holds.Outcome) (*holds.Hold, holds.Obstacle, error) {
	if o.Err != nil {
		return nil, holds.Obstacle{}, o.Err
	}
	h, err := c.checked(o.Hold)
	return h, holds.Obstacle{Taken: o.Waited}.Past(), err
}
