package retry

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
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
}

// Context returns a context that is done when the limit is reached. If Deadline passes first, its
// cause is [failure.ErrNoAnswer].
func (l Limit) Context() (context.Context, context.CancelFunc) {
	return context.WithDeadlineCause(l.Ctx, l.Deadline, failure.ErrNoAnswer)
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
