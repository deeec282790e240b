package locker

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/several"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// DoAll is Do with several locks. It waits for them in the order of their names, whatever the order
// of the arguments, so two calls cannot block each other for ever. If one lock cannot be acquired,
// DoAll releases those it already holds.
//
// DoAll tries several locks at the same time. If one is taken, DoAll releases those after it before
// it waits. Until then, other clients find these taken.
//
// DoAll calls fn when it holds all locks. tokens has their fencing tokens in the order of names.
// fn's ctx ends when one of the locks is lost. After fn has returned, DoAll releases all locks
// together.
//
// Each name may be given once.
func (c Client) DoAll(ctx context.Context, names []string, value string, fn func(ctx context.Context, tokens []int64) error) (err error) {
	if fn == nil {
		return errNoFunction
	}
	sorted := slices.Sorted(slices.Values(names))
	if err := c.checkAll(ctx, sorted, value); err != nil {
		return err
	}
	all := &lockAll{client: c, names: sorted, value: value, reports: make([]Report, len(sorted)), end: time.Now().Add(c.maxWait), ctx: ctx}
	held, err := several.Acquire(len(sorted), all)
	defer func() {
		all.forget()
		err = join(err, all.unlock(held))
	}()
	if err != nil {
		return err
	}
	inner := all.under(held)
	if inner.Err() != nil { // ctx has ended, or a lock was lost while DoAll acquired the others
		return withErrOf(ctx, context.Cause(inner))
	}
	tokens := make([]int64, len(names))
	for i, name := range names {
		place, _ := slices.BinarySearch(sorted, name)
		tokens[i] = all.reports[place].Token
	}
	return fn(inner, tokens)
}

// checkAll checks the arguments of DoAll. names must be sorted.
func (c Client) checkAll(ctx context.Context, names []string, value string) error {
	if len(names) == 0 {
		return fmt.Errorf("locker: %w: no name given", ErrInvalidName)
	}
	for i, name := range names {
		if err := c.checkWait(ctx, name, value); err != nil {
			return wrap("lock", name, err)
		}
		if i > 0 && name == names[i-1] {
			return wrap("lock", name, fmt.Errorf("%w: it is given twice", ErrInvalidName))
		}
	}
	return nil
}

// lockAll are the locks of one call of DoAll, for several.Acquire.
type lockAll struct {
	client  Client
	names   []string
	value   string
	reports []Report  // in the order of names
	end     time.Time // of all waits together, if the client has a limit for them

	ctx     context.Context // ends when one of the locks that under has added is lost
	cancels []func()        // one for each of these locks
}

func (l *lockAll) Wait(i int) error {
	l.reports[i] = l.limited().LockWait(l.under(i), l.names[i], l.value, nil)
	return l.reports[i].Err
}

func (l *lockAll) Try(i int) bool {
	ctx, cancel := l.limited().waiting(l.ctx)
	defer cancel()
	h, _, _ := l.client.core.Lock(ctx, l.client.prefix+l.names[i], l.value, nil, true) // Wait finds the error again
	if h == nil {
		return false
	}
	l.reports[i] = l.client.acquired(h)
	return true
}

// Release does not wait for etcd. If that is silent, DoAll still has to release the locks that it
// keeps, and may take a timeout for all.
func (l *lockAll) Release(i int) {
	h, c := l.reports[i].holder()
	c.core.UnlockLater(h)
}

// limited returns the client with the rest of its limit for waits.
func (l *lockAll) limited() Client {
	c := l.client
	if c.maxWait > 0 {
		c.maxWait = max(time.Until(l.end), 1)
	}
	return c
}

// under returns a ctx that belongs to the first n locks, and ends when one of them is lost.
func (l *lockAll) under(n int) context.Context {
	for _, r := range l.reports[len(l.cancels):n] {
		ctx, cancel := r.Context(l.ctx)
		l.ctx, l.cancels = ctx, append(l.cancels, cancel)
	}
	return l.ctx
}

// forget ends the ctx of under.
func (l *lockAll) forget() {
	for _, cancel := range slices.Backward(l.cancels) {
		cancel()
	}
}

// unlock releases the first n locks together.
func (l *lockAll) unlock(n int) error {
	errs := make([]error, n)
	syncutil.For(n, n, func(i int) { errs[i] = l.reports[i].unlockAfterCallback() })
	return errors.Join(errs...)
}
