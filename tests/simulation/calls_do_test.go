package simulation

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A callback is a function that runs while a lock is held.
type callback struct {
	*user
	name, value  string
	done         func()        // stops timing the current wait or release
	releaseLimit time.Duration // how long the release may take
	detachable   bool
	ran          bool
	calledDetach bool
}

// newCallback returns a callback for a call that is being timed until done is called. The name may
// be set later, once the key is known.
func (u *user) newCallback(name, value string, done func()) *callback {
	return &callback{user: u, name: name, value: value, done: done, releaseLimit: u.timeout}
}

// run holds the lock for a while, and then starts timing its release.
func (f *callback) run(ctx context.Context, token int64) error {
	f.client.callbacks.Add(1)
	defer f.client.callbacks.Done()
	f.done()
	f.ran = true

	cause := func() error { return context.Cause(ctx) }
	h := f.beginHold(f.name, f.value, token, ctx.Done(), cause)
	r := locker.ReportFromContext(ctx, publicName(f.name))
	f.keepOrYield(h, r, ctx.Done())
	f.finishCallback(ctx, h)

	if f.detachable && f.detaches && oneIn(f.rand, 4) {
		f.calledDetach = true
		f.detach(ctx, h, r)
		f.done = f.within("the return", f.client, f.releaseLimit)
		return nil
	}
	f.done = f.releaseOnReturn(f.releaseLimit, h)
	return nil
}

// releaseOnReturn records that a callback is about to return, after which the client must release
// its locks within the limit. The caller must call done when that has happened.
func (u *user) releaseOnReturn(limit time.Duration, holds ...*hold) (done func()) {
	u.mu.Lock()
	for _, h := range holds {
		u.beginRelease(h)
	}
	u.mu.Unlock()

	began := time.Now()
	released := u.within("the release", u.client, limit)
	return func() {
		released()
		u.endRelease(holds...)

		u.mu.Lock()
		defer u.mu.Unlock()
		for _, h := range holds {
			u.checkReleaseAwaited(h, began)
		}
	}
}

// A doFunc is [locker.Client.Do] or [locker.Client.Lead].
type doFunc func(ctx context.Context, name, value string, fn func(context.Context, int64) error) error

// do runs a callback under a lock. method is "Do" or "Lead", and do is that method.
func (u *user) do(method string, do doFunc) {
	ctx, cancel := u.patience()
	defer cancel()
	name, value := u.anyName(), u.value()

	began := time.Now()
	done := u.wait(ctx, method, name)
	f := u.newCallback(name, value, done)
	f.detachable = method == "Do"
	if method == "Lead" { // Lead waits for the lock again after a loss
		f.releaseLimit += time.Until(u.deadline)
		u.addLeads(name, 1)
		defer u.addLeads(name, -1)
		returned := u.mayWait(method, name)
		defer returned()
	}

	err := do(ctx, name, value, f.run)
	f.done()
	if !f.ran {
		u.checkFailure(began, err, name)
		return
	}
	f.checkQuietReturn(method, err)
}

// tryDo holds a lock with TryDo.
func (u *user) tryDo() {
	name, value := u.anyName(), u.value()+impatient

	began := time.Now()
	done := u.within("TryDo", u.client, u.timeout)
	f := u.newCallback(name, value, done)
	f.detachable = true

	ran, err := u.client.TryDo(context.Background(), name, value, f.run)
	f.done()
	if !ran {
		u.checkTry(name, value, began, ran, err)
		return
	}
	f.checkQuietReturn("TryDo", err)
}

// doAll holds two or three locks with DoAll, if there are that many.
func (u *user) doAll() {
	names := lockNames(u.names)
	u.rand.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	names = names[:min(len(names), 2+u.rand.IntN(2))]

	u.addDoAlls(names, 1)
	defer u.addDoAlls(names, -1)
	returned := u.mayWait("DoAll", names...)
	defer returned()

	ctx, cancel := u.patience()
	defer cancel()
	value := u.value()

	ran := false
	began := time.Now()
	done := u.within("DoAll", u.client, time.Until(u.deadline)+u.timeout)
	err := u.client.DoAll(ctx, names, value, func(ctx context.Context, tokens []int64) error {
		u.client.callbacks.Add(1)
		defer u.client.callbacks.Done()
		done()
		ran = true

		var holds []*hold
		for i, name := range names {
			cause := func() error { return u.doAllCauseLocked(ctx, name, names, began) }
			h := u.beginHold(name, value, tokens[i], ctx.Done(), cause)
			holds = append(holds, h)
		}
		u.keep(ctx.Done())
		u.finishCallback(ctx, holds...)

		done = u.releaseOnReturn(u.timeout, holds...)
		return nil
	})
	done()
	if !ran {
		u.checkFailure(began, err, names...)
		return
	}
	u.checkQuietCall("DoAll", err)
}

var (
	errTakenAway = errors.New("one of several locks was taken away")
	errOtherLost = errors.New("another of several locks was lost")
)

// doAllCauseLocked returns why a DoAll callback must stop using the named lock. Losing one lock
// cancels the context for all of them, which must not count as a loss of the others.
func (u *user) doAllCauseLocked(ctx context.Context, name string, names []string, began time.Time) error {
	if ctx.Err() != nil && u.anyTakenAway(names, began) {
		return errTakenAway
	}

	// With authentication, the locks can have different leases, of which only one may be lost.
	cause := context.Cause(ctx)
	if errors.Is(cause, locker.ErrLost) && locker.ReportFromContext(ctx, name).Held() {
		return errOtherLost
	}
	return cause
}
