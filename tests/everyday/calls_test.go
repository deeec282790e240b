package everyday

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The values of the locks that the client under test and its rival hold.
const (
	ours   = "ours"
	theirs = "theirs"
)

// A call exercises one method of the API from start to finish, and checks its result.
type call struct {
	name string // Type.Method, optionally followed by a space and a variant

	// rival acquires the lock from another client before the call begins. It is nil if the call
	// needs a free lock.
	rival acquire

	noContext bool // the method takes no context, so only the client's timeout bounds it
	racy      bool // its requests depend on the order in which goroutines run, so it has no fixed cost
	use       func(u *use) error
}

// An acquire waits for a lock on behalf of a client that is not under test.
type acquire func(ctx context.Context, c locker.Client, name string) locker.Report

var calls = []call{
	{name: "Client.Lock", noContext: true, use: holding(plainLock)},
	{name: "Client.Lock with quit", noContext: true, use: lockAndQuit},
	{name: "Client.Unlock", noContext: true, use: unlockByName},
	{name: "Report.Unlock", use: holding(lockWait)},
	{name: "Client.Close", noContext: true, use: closeWhileHolding},
	{name: "Client.LockWait", rival: lock, use: holding(lockWait)},
	{name: "Client.WaitAtMost", rival: lock, use: func(u *use) error {
		return u.WaitAtMost(time.Hour).Do(u.ctx, u.name, ours, u.work)
	}},
	{name: "Client.Do", rival: lock, use: func(u *use) error { return u.Do(u.ctx, u.name, ours, u.work) }},
	{name: "Client.TryDo", use: func(u *use) error { return ran(u.TryDo(u.ctx, u.name, ours, u.work)) }},
	{name: "Client.DoAll", rival: lock, use: doAll},
	{name: "Client.Lead", rival: lock, use: func(u *use) error { return u.Lead(u.ctx, u.name, ours, u.work) }},
	{name: "Client.Once", use: func(u *use) error { return ran(u.Once(u.ctx, u.name, ours, time.Now(), u.work)) }},
	{name: "Client.Schedule", use: scheduleJob},
	{name: "Client.Share", use: sharePartition},

	{name: "Client.Get", rival: lock, noContext: true, use: func(u *use) error {
		value, err := u.Get(u.name)
		return cmp.Or(err, want(value, theirs))
	}},
	{name: "Client.Inspect", noContext: true, use: func(u *use) error {
		r := u.Inspect(u.name)
		return cmp.Or(r.Err, want(r.Msg, locker.Success))
	}},
	{name: "Client.Holders", rival: lock, use: func(u *use) error {
		holders, err := u.Holders(u.ctx, u.name)
		return cmp.Or(err, want(len(holders), 1))
	}},
	{name: "Client.Watch", rival: lock, use: watch},
	{name: "Client.Follow", rival: lock, use: func(u *use) error {
		err := u.Follow(u.ctx, u.name, func(h locker.Holder) error { return u.observe(h.Value) })
		return untilFree(err)
	}},
	{name: "Client.FollowShare", rival: slot, use: func(u *use) error {
		err := u.FollowShare(u.ctx, u.name, func(workers map[int]string) error { return u.observe(workers[0]) })
		return untilFree(err)
	}},

	{name: "Semaphore.TryLock", use: holding(trySlot)},
	{name: "Semaphore.LockWait", rival: slot, use: holding(slotWait)},
	{name: "Semaphore.Do", rival: slot, use: func(u *use) error {
		return u.Semaphore(u.name, 1).Do(u.ctx, ours, u.workInSlot)
	}},
	{name: "Semaphore.TryDo", use: func(u *use) error {
		return ran(u.Semaphore(u.name, 1).TryDo(u.ctx, ours, u.workInSlot))
	}},

	{name: "RWLock.TryLock to read", use: holding(tryRead)},
	{name: "RWLock.LockWait to read", rival: write, use: holding(readWait)},
	{name: "RWLock.Do to write", rival: read, use: func(u *use) error {
		return u.WriteLock(u.name).Do(u.ctx, ours, u.work)
	}},
	{name: "RWLock.TryDo to write", use: func(u *use) error {
		return ran(u.WriteLock(u.name).TryDo(u.ctx, ours, u.work))
	}},

	{name: "Client.TryLock", use: holding(tryLock)},
	{name: "Client.Holder", rival: lock, use: func(u *use) error {
		h, err := u.Holder(u.ctx, u.name)
		return cmp.Or(err, want(h.Value, theirs), want(h.Token, u.rival.Token))
	}},

	{name: "Report.Contended", use: yieldTo(lock, tryLock)},
	{name: "Report.Contended of a slot", use: yieldTo(slot, trySlot)},
	{name: "Report.Contended of a reader", use: yieldTo(write, tryRead)},
	{name: "Report.Contended of a writer", use: yieldTo(read, tryWrite)},

	{name: "Report.Detach", use: detach},
	{name: "Client.Close after Detach", noContext: true, use: closeAfterDetach},
	{name: "Client.Extend", rival: detached, use: extend},
	{name: "Client.Release", rival: detached, use: release},

	{name: "Client.Close during Do", noContext: true, use: closeDuringDo},
	{name: "Client.Do during a shutdown", noContext: true, use: cancelDuringDo},

	{name: "Semaphore.Do in a burst", racy: true, use: burstOfSlots(6 /* calls */, 7 /* slots */)},
	{name: "Semaphore.Do in a fan-out", racy: true, use: burstOfSlots(20 /* calls */, 64 /* slots */)},
}

// localMethods never talk to etcd, so they need no row in calls.
var localMethods = []string{
	"Client.ReadLock", "Client.Semaphore", "Client.Stats", "Client.WriteLock",
	"Report.Cause", "Report.Context", "Report.Guard", "Report.Held", "Report.Remaining",
}

func TestEveryMethodHasARow(t *testing.T) {
	covered := slices.Clone(localMethods)
	for _, c := range calls {
		method, _, _ := strings.Cut(c.name, " ")
		covered = append(covered, method)
	}

	for _, typ := range []reflect.Type{
		reflect.TypeFor[*locker.Client](),
		reflect.TypeFor[*locker.Report](),
		reflect.TypeFor[*locker.Semaphore](),
		reflect.TypeFor[*locker.RWLock](),
	} {
		for m := range typ.Methods() {
			if name := typ.Elem().Name() + "." + m.Name; !slices.Contains(covered, name) {
				t.Errorf("%s has no row in calls; add one, or add the method to localMethods if it never talks to etcd", name)
			}
		}
	}
}

// These functions acquire a lock for the client under test.

func plainLock(u *use) locker.Report { return u.Lock(u.name, ours, nil) }
func tryLock(u *use) locker.Report   { return u.TryLock(u.ctx, u.name, ours) }
func lockWait(u *use) locker.Report  { return u.LockWait(u.ctx, u.name, ours, nil) }
func trySlot(u *use) locker.Report   { return u.Semaphore(u.name, 1).TryLock(u.ctx, ours) }
func slotWait(u *use) locker.Report  { return u.Semaphore(u.name, 1).LockWait(u.ctx, ours) }
func tryRead(u *use) locker.Report   { return u.ReadLock(u.name).TryLock(u.ctx, ours) }
func readWait(u *use) locker.Report  { return u.ReadLock(u.name).LockWait(u.ctx, ours) }
func tryWrite(u *use) locker.Report  { return u.WriteLock(u.name).TryLock(u.ctx, ours) }

// These functions acquire a lock for its rival.

func lock(ctx context.Context, c locker.Client, name string) locker.Report {
	return c.LockWait(ctx, name, theirs, nil)
}

func slot(ctx context.Context, c locker.Client, name string) locker.Report {
	return c.Semaphore(name, 1).LockWait(ctx, theirs)
}

func read(ctx context.Context, c locker.Client, name string) locker.Report {
	return c.ReadLock(name).LockWait(ctx, theirs)
}

func write(ctx context.Context, c locker.Client, name string) locker.Report {
	return c.WriteLock(name).LockWait(ctx, theirs)
}

func want[T comparable](got, want T) error {
	if got != want {
		return fmt.Errorf("got %v, want %v", got, want)
	}
	return nil
}

func ran(ran bool, err error) error {
	if err == nil && !ran {
		return errors.New("the callback did not run")
	}
	return err
}

// noWork is a callback that returns immediately.
func noWork(context.Context, int64) error { return nil }

// work is the callback that runs under a lock. It blocks until the trial lets the call finish.
func (u *use) work(ctx context.Context, _ int64) error {
	u.acquired.Store(true)
	return u.pauseUntil(ctx)
}

// pause is the midpoint of a call that holds no lock.
func (u *use) pause() error { return u.pauseUntil(u.ctx) }

func (u *use) pauseUntil(ctx context.Context) error {
	u.reachMidpoint()
	select {
	case <-u.resumed:
	case <-ctx.Done():
	}
	return context.Cause(ctx)
}

func (u *use) workInSlot(ctx context.Context, _ int, token int64) error { return u.work(ctx, token) }

// keep does the work under a lock, without releasing it.
func (u *use) keep(r locker.Report) error {
	if r.Msg != locker.Success {
		return cmp.Or(r.Err, errors.New("the lock is already held"))
	}

	ctx, cancel := r.Context(u.ctx)
	defer cancel()
	return u.work(ctx, r.Token)
}

// holding returns a call that acquires a lock, does the work under it, and releases it.
func holding(acquire func(*use) locker.Report) func(*use) error {
	return func(u *use) error {
		r := acquire(u)
		err := u.keep(r)
		return errors.Join(err, r.Unlock())
	}
}

func doAll(u *use) error {
	names := []string{u.name, u.name + "2"}
	return u.DoAll(u.ctx, names, ours, func(ctx context.Context, _ []int64) error { return u.work(ctx, 0) })
}

// burstOfSlots returns a call that does the work in one slot, and then has several goroutines ask
// for others at the same moment. The first of them release their slots while the rest are still
// waiting. With 16 slots or more, the client acquires several at once.
func burstOfSlots(calls, slots int) func(*use) error {
	return func(u *use) error {
		sem := u.Semaphore(u.name, slots)

		inUse := make([]atomic.Bool, slots)
		useSlot := func(_ context.Context, slot int, _ int64) error {
			if inUse[slot].Swap(true) {
				return fmt.Errorf("slot %d has two holders", slot)
			}
			time.Sleep(time.Millisecond)
			inUse[slot].Store(false)
			return nil
		}

		return sem.Do(u.ctx, ours, func(ctx context.Context, slot int, token int64) error {
			inUse[slot].Store(true)
			if err := u.work(ctx, token); err != nil {
				return err
			}

			errs := make([]error, calls)
			syncutil.For(calls, calls, func(i int) { errs[i] = sem.Do(u.ctx, fmt.Sprint(ours, i), useSlot) })
			return errors.Join(errs...)
		})
	}
}

func scheduleJob(u *use) error {
	return u.untilWorked(func(ctx context.Context, work func(context.Context) error) error {
		job := func(ctx context.Context, _ time.Time, _ int64) error { return work(ctx) }
		return u.Schedule(ctx, u.name, ours, everySecond{}, job)
	})
}

func sharePartition(u *use) error {
	return u.untilWorked(func(ctx context.Context, work func(context.Context) error) error {
		worker := func(ctx context.Context, _ int, _ int64) error { return work(ctx) }
		return u.Share(ctx, u.name, ours, 1, worker)
	})
}

// untilWorked cancels a long-running call once it has done the work.
func (u *use) untilWorked(run func(ctx context.Context, work func(context.Context) error) error) error {
	ctx, cancel := context.WithCancel(u.ctx)
	defer cancel()

	err := run(ctx, func(ctx context.Context) error {
		err := u.work(ctx, 0)
		if err == nil {
			cancel()
		}
		return err
	})

	canceledAfterWork := ctx.Err() != nil && u.ctx.Err() == nil
	if canceledAfterWork && errors.Is(err, context.Canceled) {
		return nil
	}
	return cmp.Or(err, errors.New("returned without doing the work"))
}

type everySecond struct{}

func (everySecond) Next(t time.Time) time.Time { return t.Truncate(time.Second).Add(time.Second) }

func lockAndQuit(u *use) error {
	quit := make(chan bool)
	r := u.Lock(u.name, ours, quit)
	err := u.keep(r)
	close(quit)
	return err
}

func unlockByName(u *use) error {
	r := u.Lock(u.name, ours, nil)
	err := u.keep(r)
	return errors.Join(err, u.Unlock(u.name, nil))
}

func closeWhileHolding(u *use) error {
	c, err := u.newClient(context.Background())
	if err != nil {
		return err
	}

	r := c.Lock(u.name, ours, nil)
	err = u.keep(r)
	return errors.Join(err, c.Close())
}

// errFree stops an observer that has seen the rival release the lock.
var errFree = errors.New("the lock is free")

// observe expects the rival's value, followed by a free lock.
func (u *use) observe(value string) error {
	if value == "" && u.isAtMidpoint() {
		return errFree
	}
	u.reachMidpoint()
	return want(value, theirs)
}

func untilFree(err error) error {
	if errors.Is(err, errFree) {
		return nil
	}
	return cmp.Or(err, errors.New("returned before the lock was free"))
}

// watch stops Watch through its quit channel when the context is done.
func watch(u *use) error {
	values := make(chan string)
	quit := make(chan bool)
	returned := make(chan error)
	go func() { returned <- u.Watch(u.name, values, quit) }()

	var err error
	for err == nil {
		select {
		case value := <-values:
			err = u.observe(value)
		case <-u.ctx.Done():
			err = u.ctx.Err()
		case err := <-returned:
			return untilFree(err)
		}
	}

	close(quit)
	return errors.Join(untilFree(err), <-returned)
}
