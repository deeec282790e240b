package request

import (
	"context"
	"time"
)

// A Limit bounds a call, which gives up when Ctx is done or Deadline passes. It also controls how
// soon the call is hedged.
type Limit struct {
	Ctx      context.Context
	Deadline time.Time

	// Interval is the delay before the first hedge of a request that costs a login. It is 0 for all
	// other requests, whose hedging delay follows the usual latency and whose responses update it.
	Interval time.Duration

	// HedgeLate marks a request that is harmful to duplicate: either the duplicate fails, which
	// etcd logs and counts toward its alerts, or the response is large. Such a request is hedged
	// only after a delay that a healthy cluster doesn't reach.
	HedgeLate bool

	// Patience is for a caller that will wait until Ctx is done, as long as etcd keeps responding.
	// While its request is queued behind others, the deadline is extended to Patience after etcd's
	// most recent response. Once the request is sent, it has Patience to complete.
	Patience time.Duration
}

// Context returns a context that is done when the limit is reached. If Deadline passes first, its
// cause is [ErrNoAnswer].
func (l Limit) Context() (context.Context, context.CancelFunc) {
	return context.WithDeadlineCause(l.Ctx, l.Deadline, ErrNoAnswer)
}

// Wait blocks until a or b is closed. It returns an error if the limit is reached first.
func (l Limit) Wait(a, b <-chan struct{}) error {
	ctx, cancel := l.Context()
	defer cancel()
	select {
	case <-a:
	case <-b:
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	return nil
}

// Extension returns how much longer a caller may wait now that Deadline has passed. The result is
// positive if etcd has responded to any of c's requests within Patience, or if the process has just
// resumed from a pause that began before Deadline.
func (l Limit) Extension(c *Conn) time.Duration {
	return max(l.Patience-c.SinceResponse(), c.pauses.extension(l.Deadline))
}

// firstHedge returns how long a request may go without a response before it is sent again.
func (l Limit) firstHedge(c *Conn) time.Duration {
	switch {
	case l.Interval != 0:
		return l.Interval
	case l.HedgeLate:
		return max(c.Delay(), min(c.lateDelay(), time.Until(l.Deadline)/4))
	}
	return c.Delay()
}
