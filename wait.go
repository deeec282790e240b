package locker

import (
	"context"
	"fmt"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
)

// WaitAtMost returns a copy of the Client with a limit for waits. Its calls return an error if they
// have not acquired their locks after d. The limit does not bound the work under the lock, as a
// deadline of ctx would:
//
//	err := client.WaitAtMost(2*time.Second).Do(ctx, "orders/7", "worker 3", work)
//
// The errors are the same as after a deadline of ctx. If d is 0 or less, the calls acquire only
// free locks. For a lock that is taken, they return LockDenied at once.
//
// The limit is for all locks of DoAll together. A Semaphore and an RWLock have the limit of their
// Client. Lead, Schedule and Share have no limit, because they go on after errors. The copy shares
// everything else with the Client, so Close closes both.
func (c Client) WaitAtMost(d time.Duration) Client {
	if d <= 0 {
		d = -1 // 0 stands for no limit
	}
	c.maxWait = d
	return c
}

// acquire is what all calls have in common that acquire a lock, a slot or a readers/writer lock,
// and do not wait for another holder. what says in errors what the call does. bad is the error of
// its arguments. If another holder is in the way, acquire also returns its value, where known.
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

// await is what all calls have in common that wait for a lock, a slot or a readers/writer lock. try
// is the same call without the wait, for WaitAtMost(0).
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

// waiting returns the ctx of a call until it has acquired its lock. It ends with ctx, or at the
// limit of WaitAtMost.
func (c Client) waiting(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.maxWait <= 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.maxWait)
}
