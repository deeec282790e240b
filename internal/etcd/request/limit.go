package request

import (
	"context"
	"time"
)

// A Limit bounds a call, which gives up when Ctx is done or Deadline passes.
type Limit struct {
	Ctx      context.Context
	Deadline time.Time

	// Patience is for a caller that will wait until Ctx is done, as long as etcd keeps responding.
	// While its request is queued behind others, the deadline is extended to Patience after etcd's
	// most recent response. Once the request is sent, it has Patience to complete.
	Patience time.Duration

	login loginKind
}

// A loginKind tells whether a request costs etcd a login, and which route the login takes.
type loginKind int

const (
	noLogin         loginKind = iota
	sharedAuthLogin           // takes the current route
	streamLogin               // is sent by clientv3, always on the round-robin route
)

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
