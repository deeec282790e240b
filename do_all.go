package locker

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/multilock"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// DoAll is like [Client.Do] for several locks: it acquires all of them, calls fn, and releases them
// together when fn returns. fn receives the fencing tokens in the same order as names. fn's context
// is canceled if any of the locks is lost. There must be 1 to 100,000 names, without duplicates.
//
// DoAll waits for the locks in sorted order, regardless of their order in names, so concurrent
// DoAll calls cannot deadlock with each other. If it fails to acquire a lock, it releases the ones
// it already holds, but the key of an interrupted attempt may be deleted only after it returns.
//
// To save round trips, DoAll tries several locks at once. If one of them is already held, DoAll
// releases those that sort after it before it starts to wait, so other clients may briefly find
// those locks held.
//
// If several releases fail, the error message summarizes them, but [errors.Is] checks every one.
func (c Client) DoAll(ctx context.Context, names []string, value string, fn func(ctx context.Context, tokens []int64) error) (err error) {
	if fn == nil {
		return errNoFunction
	}
	if len(names) > maxNames {
		return fmt.Errorf("locker: %w: DoAll takes at most %d names, got %d", ErrInvalidName, maxNames, len(names))
	}

	value = own(value)
	sorted := slices.Sorted(slices.Values(names))
	for i, name := range sorted {
		sorted[i] = own(name)
	}
	if err := c.checkAll(ctx, sorted, value); err != nil {
		return err
	}

	all := &lockAll{
		client:   c,
		names:    sorted,
		value:    value,
		reports:  make([]Report, len(sorted)),
		deadline: time.Now().Add(c.maxWait), // ignored unless WaitAtMost has set a positive limit
	}
	all.lost, all.cancelLost = context.WithCancelCause(context.Background())

	// Some locks may be held even after an error, so arrange their release first.
	held, err := all.acquire(ctx)
	workCtx, cancel := all.untilLost(ctx)
	defer func() {
		cancel()
		unlockErr := all.unlock(held)
		err = c.classifyErrors(ctx, err, unlockErr, context.Cause(all.lost))
	}()
	if err != nil {
		return err
	}
	if workCtx.Err() != nil { // ctx is done, or a lock was lost while acquiring the others
		return withContextErr(ctx, context.Cause(workCtx))
	}

	byName := make(map[string]callbackReport, len(sorted))
	for i, name := range sorted {
		r := all.reports[i].forCallback(ctx)
		if r.Err != nil {
			return r.Err
		}
		byName[name] = r
	}
	tokens := make([]int64, len(names))
	for i, name := range names {
		tokens[i] = byName[name].Token
	}

	holder := &caller{all: byName} // for ReportFromContext and self-deadlock detection
	return fn(holder.attachTo(workCtx), tokens)
}

// maxNames is about as many locks as etcd can release within the default timeout.
const maxNames = 100_000

// checkAll validates DoAll's arguments. names must be sorted.
func (c Client) checkAll(ctx context.Context, names []string, value string) error {
	if len(names) == 0 {
		return fmt.Errorf("locker: %w: no names given", ErrInvalidName)
	}

	for i, name := range names {
		if err := c.checkWait(ctx, name, value); err != nil {
			return wrap("lock", name, err)
		}
		if i > 0 && name == names[i-1] {
			return wrap("lock", name, fmt.Errorf("%w: duplicate name", ErrInvalidName))
		}
	}
	return nil
}

// lockAll adapts the locks of one DoAll call to multilock.Acquire.
type lockAll struct {
	client   Client
	names    []string
	value    string
	reports  []Report  // in the order of names
	deadline time.Time // for all the waits together, if WaitAtMost set a limit

	ctx        context.Context            // limits the time to acquire the locks
	lastDenied atomic.Pointer[LockDenied] // the last lock that was found held, or nil

	kept       int             // how many locks DoAll keeps until it returns
	lost       context.Context // canceled when one of them is no longer held
	cancelLost context.CancelCauseFunc
}

// acquire acquires the locks in order. It returns how many are held, even with an error.
func (l *lockAll) acquire(outer context.Context) (held int, err error) {
	ctx, cancel := l.untilLost(outer)
	defer cancel()
	l.ctx = ctx

	held, err = multilock.Acquire(len(l.names), l)
	l.cancelOnLoss(held)
	if err != nil && l.client.core.Closing() && outer.Err() == nil {
		// Closing ends the earlier locks and so cancels ctx, which must not look like the caller's
		// own cancellation.
		err = wrap("lock", l.names[held], l.client.core.WhyClosed())
	}
	return held, err
}

// Wait blocks until it has acquired lock i. The locks before it are held, and stay so.
func (l *lockAll) Wait(i int) error {
	l.cancelOnLoss(i) // stop waiting if an earlier lock is lost

	last := i == len(l.names)-1
	r, waited := l.withRemainingWait().lockWait(l.ctx, l.names[i], l.value, nil /* quit */, last)
	l.reports[i] = r
	if waited && r.Err == nil {
		// This lock is to blame if time runs out on a later one.
		l.lastDenied.Store(&LockDenied{name: l.names[i]})
	}
	return l.explainGivingUp(r.Err)
}

// explainGivingUp replaces err with a LockDenied if the call gave up after spending its time on
// other holders, even though it hadn't found the current lock held yet.
func (l *lockAll) explainGivingUp(err error) error {
	denied := l.lastDenied.Load()
	if denied == nil {
		return err // no one was in the way
	}
	gaveUp := errors.Is(err, context.DeadlineExceeded) || errors.Is(err, context.Canceled)
	if !gaveUp {
		return err
	}
	if errors.Is(err, ErrNoAnswer) || errors.Is(err, ErrClosed) || errors.Is(err, ErrLost) || isDenied(err) {
		return err // it already names a better reason
	}

	cause := context.Cause(l.ctx)
	if cause == nil {
		cause = context.DeadlineExceeded // the WaitAtMost limit isn't part of l.ctx
	}
	cause = withContextErr(l.ctx, cause)
	return wrap("lock", denied.name, fmt.Errorf("%w: %w", *denied, cause))
}

// Try acquires lock i if it is free and has no waiters, and reports whether it did.
func (l *lockAll) Try(i int) bool {
	ctx, cancel := l.withRemainingWait().withWaitLimit(l.ctx)
	defer cancel()

	key := l.client.prefix + l.names[i]
	hold, holder, err := l.client.core.Lock(ctx, key, l.value, nil /* quit */, true /* fair */)
	if hold != nil {
		l.reports[i] = l.client.acquired(hold)
		return true
	}

	// Remember which lock to blame if time runs out. An error can be dropped, because lockAll.Wait
	// will hit the same one and report it.
	if err == nil {
		l.lastDenied.Store(&LockDenied{name: l.names[i], holder: holder})
	}
	return false
}

// Release releases lock i in the background. If etcd is unresponsive, DoAll needs its one timeout
// to release the locks that it kept.
func (l *lockAll) Release(i int) {
	h, c := l.reports[i].acquisition()
	c.core.UnlockLater(h)
}

// withRemainingWait returns a client whose WaitAtMost limit is the time left until l.deadline.
func (l *lockAll) withRemainingWait() Client {
	c := l.client
	if c.maxWait > 0 {
		c.maxWait = max(time.Until(l.deadline), time.Nanosecond) // never unlimitedWait or noWait
	}
	return c
}

// untilLost returns a copy of parent that is canceled when a kept lock is no longer held.
func (l *lockAll) untilLost(parent context.Context) (context.Context, context.CancelFunc) {
	return syncutil.Until(parent, l.lost.Done(), func() error { return context.Cause(l.lost) })
}

// cancelOnLoss makes the loss of any of the first n locks cancel l.lost.
func (l *lockAll) cancelOnLoss(n int) {
	for ; l.kept < n; l.kept++ {
		h, c := l.reports[l.kept].acquisition()
		c.core.CancelOnEnd(h, l.cancelLost)
	}
}

// unlock releases the first n locks together, except those that the callback has detached.
func (l *lockAll) unlock(n int) error {
	all := make([]*holds.Hold, n)
	for i := range all {
		all[i], _ = l.reports[i].acquisition()
	}

	var errs unlockErrors
	for i, err := range l.client.core.UnlockAll(all) {
		if err != nil && all[i].Cause() != holds.ErrDetached {
			errs = append(errs, wrap("unlock", l.names[i], err))
		}
	}
	if errs == nil {
		return nil // a nil slice in an error interface would not be nil
	}
	return errs
}

// unlockErrors is like the result of [errors.Join], but its message stays short when thousands of
// releases fail.
type unlockErrors []error

func (errs unlockErrors) Unwrap() []error { return errs }

// Error describes the first lost lock and the first other failure. Losses are reported separately
// so that they aren't buried among the timeouts of an outage.
func (errs unlockErrors) Error() string {
	var lost, other []error
	for _, err := range errs {
		if errors.Is(err, ErrLost) {
			lost = append(lost, err)
		} else {
			other = append(other, err)
		}
	}

	var lines []string
	for _, kind := range [][]error{lost, other} {
		switch {
		case len(kind) == 1:
			lines = append(lines, kind[0].Error())
		case len(kind) > 1:
			lines = append(lines, fmt.Sprintf("%v (and %d more)", kind[0], len(kind)-1))
		}
	}
	return strings.Join(lines, "\n")
}
