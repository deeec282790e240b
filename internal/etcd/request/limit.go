package request

import (
	"context"
	"time"
)

// Limit bounds a call: the call ends when Ctx is done or at Deadline.
type Limit struct {
	Ctx      context.Context
	Deadline time.Time

	// Interval is the time before the first hedge of a request that costs a login. It is 0 for all
	// other requests, which are hedged according to the usual latency, and update that.
	Interval time.Duration

	// HedgeLate marks a request whose duplicate does harm: it fails, which etcd logs and its alerts
	// count, or its response is large. Such a request is hedged only after a delay that a healthy
	// cluster doesn't reach.
	HedgeLate bool

	// Patience is for a caller that waits until Ctx is done, as long as etcd answers. If its
	// request has to wait for other requests, Deadline moves: it is Patience after the last answer
	// of etcd, and later Patience after the request is sent.
	Patience time.Duration
}

// Context returns a context that ends at the limit. At Deadline its cause is ErrNoAnswer.
func (l Limit) Context() (context.Context, context.CancelFunc) {
	return context.WithDeadlineCause(l.Ctx, l.Deadline, ErrNoAnswer)
}

// Wait blocks until a or b is closed. It returns an error if the limit comes first.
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

// Extension returns how much longer a caller may wait after Deadline. The result is positive if
// etcd has answered any request of the client within Patience, or if the process stood still at
// Deadline.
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
