package simulation

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A function is a callback that runs while a lock is held.
type function struct {
	*user
	name, value string
	done        func() // stops timing the current wait or release
	ran         bool
	detachable  bool
	release     time.Duration // how long the release may take
}

func (f *function) run(ctx context.Context, token int64) error {
	f.done()
	f.ran = true
	h := f.beginHold(f.user, f.name, f.value, token, ctx.Done(), func() error { return context.Cause(ctx) })
	r := locker.ReportFromContext(ctx, publicName(f.name))
	f.keepOrYield(h, r, ctx.Done())
	if f.detachable && f.detaches && f.rand.IntN(4) == 0 {
		f.detach(ctx, h, r)
		f.done = f.within("the return", f.client, f.release)
		return nil
	}
	f.mu.Lock()
	f.beginRelease(h)
	f.mu.Unlock()
	done := f.within("the release", f.client, f.release)
	f.done = func() {
		done()
		f.endRelease(h)
	}
	return nil
}

// do runs a callback under a lock. what is "Do" or "Lead", and do is that method.
func (u *user) do(what string, do func(context.Context, string, string, func(context.Context, int64) error) error) {
	ctx, cancel := u.patience()
	defer cancel()
	name, began := u.anyName(), time.Now()
	f := &function{user: u, name: name, value: u.value(), done: u.wait(ctx, what, name), release: timeout}
	if what == "Lead" { // Lead waits for the lock again after a loss
		deadline, _ := ctx.Deadline()
		f.release += time.Until(deadline)
		u.lead(name, 1)
		defer u.lead(name, -1)
		defer u.mayWait(what, name)()
	}
	f.detachable = what == "Do"
	err := do(ctx, name, f.value, f.run)
	f.done()
	if !f.ran {
		u.checkFailure(began, err, name)
	}
}

// tryDo holds a lock with TryDo.
func (u *user) tryDo() {
	name, began := u.anyName(), time.Now()
	f := &function{user: u, name: name, value: u.value() + impatient, done: u.within("TryDo", u.client, timeout), release: timeout, detachable: true}
	ran, err := u.client.TryDo(context.Background(), name, f.value, f.run)
	f.done()
	if !ran {
		u.tried(name, f.value, began, ran, err)
	}
}

// doAll holds two or more locks with DoAll.
func (u *user) doAll() {
	var names []string
	for i := range u.names {
		names = append(names, string(rune('a'+i)))
	}
	u.rand.Shuffle(len(names), func(i, j int) { names[i], names[j] = names[j], names[i] })
	names = names[:min(len(names), 2+u.rand.IntN(2))]
	u.group(names, 1)
	defer u.group(names, -1)
	defer u.mayWait("DoAll", names...)()
	ctx, cancel := u.patience()
	defer cancel()
	value, ran, began := u.value(), false, time.Now()
	deadline, _ := ctx.Deadline()
	done := u.within("DoAll", u.client, time.Until(deadline)+timeout)
	err := u.client.DoAll(ctx, names, value, func(ctx context.Context, tokens []int64) error {
		done()
		ran = true
		cause := func() error {
			// Losing one lock cancels the context for all of them, which must not count as a loss
			// of the others.
			if ctx.Err() != nil && slices.ContainsFunc(names, func(name string) bool { return u.lock(name).takenAway(began) }) {
				return errTakenAway
			}
			return context.Cause(ctx)
		}
		var all []*hold
		for i, name := range names {
			all = append(all, u.beginHold(u, name, value, tokens[i], ctx.Done(), cause))
		}
		u.keep(ctx.Done())
		u.mu.Lock()
		for _, h := range all {
			u.beginRelease(h)
		}
		u.mu.Unlock()
		released := u.within("the release", u.client, timeout)
		done = func() {
			released()
			u.endRelease(all...)
		}
		return nil
	})
	done()
	if !ran {
		u.checkFailure(began, err, names...)
	}
}

var errTakenAway = errors.New("one of several locks was taken away")
