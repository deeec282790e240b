package locker

import (
	"context"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
)

// WaitAtMost returns a copy of the client whose methods wait at most d to acquire a lock. Unlike a
// context deadline, the limit does not apply to the work done while the lock is held:
//
//	err := client.WaitAtMost(2*time.Second).Do(ctx, "orders/7", "worker 3", work)
//
// A call that reaches the limit fails as if its context's deadline had passed: the error matches
// [context.DeadlineExceeded], and wraps a [LockDenied] if someone else was holding the lock. If d
// is zero or negative, calls acquire only free locks, and fail with LockDenied immediately if the
// lock is already held.
//
// For [Client.DoAll], the limit covers all the locks together. A [Semaphore] or [RWLock] inherits
// the limit of the Client that created it. [Client.Lead], [Client.Schedule] and [Client.Share]
// ignore the limit, because they retry after errors.
//
// The copy shares all other state with c, so closing either one closes both.
func (c Client) WaitAtMost(d time.Duration) Client {
	if d <= 0 {
		d = -1 // 0 means no limit
	}
	c.maxWait = d
	return c
}

// acquire implements the try-lock methods of Client, Semaphore and RWLock. what names the operation
// in errors, and bad is the result of validating the arguments. If the lock is already held,
// acquire also returns the holder's value, when known.
func (c Client) acquire(ctx context.Context, what, name, value string, bad error, lock func(context.Context) (*holds.Hold, string, error)) (r Report, holder string) {
	began := time.Now()
	if bad != nil {
		return c.report(name, began, nil, wrap(what, name, bad)), ""
	}
	ctx, cancel := c.waiting(ctx)
	defer cancel()
	h, holder, err := lock(ctx)
	return c.report(name, began, h, wrap(what, name, c.withErrOf(ctx, began, explainSize(name, value, err)))), holder
}

// await implements the blocking methods of Client, Semaphore and RWLock. try is the corresponding
// try-lock, which WaitAtMost(0) uses instead of wait.
func (c Client) await(ctx context.Context, what string, taken LockDenied, bad error, try func(context.Context) (Report, string), wait func(context.Context) (*holds.Hold, holds.Obstacle, error)) Report {
	began := time.Now()
	if bad != nil {
		return c.report(taken.name, began, nil, wrap(what, taken.name, bad))
	}
	ctx, cancel := c.waiting(ctx)
	defer cancel()
	if c.maxWait < 0 {
		r, holder := try(ctx)
		if r.Msg == Fail && r.Err == nil {
			taken.holder = holder
			r.Err = wrap("lock", taken.name, fmt.Errorf("%w: %w", taken, context.DeadlineExceeded))
		}
		return r
	}
	h, obstacle, err := wait(ctx)
	c.waitTime.Add(int64(time.Since(began)))
	taken.holder = obstacle.Holder
	return c.report(taken.name, began, h, wrap(what, taken.name, c.withErrOf(ctx, began, taken.explain(obstacle, err))))
}

// waiting applies the WaitAtMost limit to ctx. Use the result only to acquire a lock, not for the
// work done under it.
func (c Client) waiting(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.maxWait <= 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.maxWait)
}
