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

	// Pauses, if non-nil, lets [Limit.Wait] continue after a process pause, as requests do.
	Pauses Pauses
}

// Pauses detects when the process was not running.
type Pauses interface {
	// PauseExtension returns how much longer a caller may wait past the deadline to recover from a
	// process pause. The result is not positive if there was none.
	PauseExtension(deadline time.Time) time.Duration
}

// Context returns a context that is done when the limit is reached. If Deadline passes first, its
// cause is [failure.ErrNoAnswer].
func (l Limit) Context() (context.Context, context.CancelFunc) {
	return context.WithDeadlineCause(l.Ctx, l.Deadline, failure.ErrNoAnswer)
}

// Wait blocks until either channel is closed. It returns an error if the limit is reached first.
func (l Limit) Wait(a, b <-chan struct{}) error {
	originalDeadline := l.Deadline
	for {
		err := l.waitUntilDeadline(a, b)
		if err == nil || l.Ctx.Err() != nil || l.Pauses == nil {
			return err
		}

		// If the process was paused, the request that the caller is waiting for gets more time too.
		extension := l.Pauses.PauseExtension(originalDeadline)
		if extension <= 0 {
			return err
		}
		l.Deadline = time.Now().Add(extension)
	}
}

// waitUntilDeadline is like [Limit.Wait], but ignores process pauses.
func (l Limit) waitUntilDeadline(a, b <-chan struct{}) error {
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
