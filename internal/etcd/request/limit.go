package request

import (
	"context"
	"time"
)

// A Limit bounds a call, which gives up when Ctx is done or Deadline passes.
type Limit struct {
	Ctx      context.Context
	Deadline time.Time

	// Patience is an optional timeout for a caller that is willing to wait until Ctx is done, as
	// long as etcd keeps responding. While the request is queued behind others, this timeout is
	// counted from etcd's most recent response, and extends the deadline. When the request leaves
	// the queue, the timeout starts over.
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

// Wait blocks until either channel is closed. It returns an error if the limit is reached first.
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
// positive in two cases:
//
//   - etcd last responded to one of c's requests less than l.Patience ago.
//   - The process has just resumed from a pause that began before the deadline.
func (l Limit) Extension(c *Conn) time.Duration {
	return max(l.Patience-c.SinceResponse(), c.pauses.extension(l.Deadline))
}
