package explore

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// lock is the name of the lock that all calls in a case use. DoAll and Quit also acquire second.
const (
	lock   = "a"
	second = "b"
)

// A family is a group of calls that can conflict with each other. A case never mixes families.
type family int

const (
	locks family = iota
	readersAndWriters
	semaphores
	partitions
)

// isKey reports whether key is the kind of etcd key that backs h.
func (h *hold) isKey(key string) bool {
	switch {
	case h.family == locks:
		return key == h.lock
	case h.family != readersAndWriters:
		return key == keys.Slot(keys.SlotQueue(h.lock), h.Slot)
	case h.reads():
		return strings.HasPrefix(key, keys.Readers(h.lock))
	}
	return key == keys.Door(h.lock)
}

// reads reports whether the call acquires a read lock.
func (c call) reads() bool { return strings.HasSuffix(c.name, "Read") }

// A call is one way to use the lock.
type call struct {
	name        string
	family      family
	waits       bool          // waits for other holders, with no time limit
	longRunning bool          // returns only when its context is done
	polls       bool          // polls the lock instead of waiting in the queue
	stores      bool          // stores the job's completed tick before it releases the lock
	leaves      bool          // may return before the lock is released
	expires     bool          // leaves the lock to expire, which takes a TTL
	use         func(u *user) // acquires the lock, holds it until its turn, and releases it
}

var calls = []call{
	{name: "Lock", use: reported(func(u *user) locker.Report { return u.client.Lock(lock, u.name, nil) })},
	{name: "LockWait", waits: true, use: reported(func(u *user) locker.Report { return u.client.LockWait(u.ctx, lock, u.name, nil) })},
	{name: "Briefly", use: reported(func(u *user) locker.Report {
		return u.client.WaitAtMost(timeout/2).LockWait(u.ctx, lock, u.name, nil)
	})},
	{name: "AtOnce", use: reported(func(u *user) locker.Report {
		return u.client.WaitAtMost(0).LockWait(u.ctx, lock, u.name, nil)
	})},
	{name: "TryDo", use: func(u *user) {
		ran, err := u.client.TryDo(u.ctx, lock, u.name, func(ctx context.Context, _ int64) error { return u.work(ctx, lock) })
		u.returned(ran, err)
	}},
	{name: "DoAll", waits: true, use: func(u *user) {
		ran := false
		err := u.client.DoAll(u.ctx, []string{second, lock}, u.name, func(ctx context.Context, _ []int64) error {
			ran = true
			return u.work(ctx, second, lock)
		})
		u.returned(ran, err)
	}},
	{name: "Quit", waits: true, leaves: true, use: quit},
	{name: "Once", waits: true, polls: true, stores: true, use: func(u *user) {
		ran, err := u.client.Once(u.ctx, lock, u.name, u.start, func(ctx context.Context, _ int64) error { return u.runJob(ctx, u.start) })
		u.returned(ran, err)
	}},
	{name: "Schedule", waits: true, longRunning: true, polls: true, stores: true, use: schedule},
	{name: "Detach", waits: true, leaves: true, use: detachAndRelease},
	{name: "Expire", leaves: true, expires: true, use: detachOrTamper},
	{name: "Yield", waits: true, use: yielding(func(u *user) locker.Report { return u.client.LockWait(u.ctx, lock, u.name, nil) })},

	{name: "TryRead", family: readersAndWriters, use: reported(func(u *user) locker.Report { return u.client.ReadLock(lock).Lock(u.ctx, u.name) })},
	{name: "Read", family: readersAndWriters, waits: true, use: reported(func(u *user) locker.Report { return u.client.ReadLock(lock).LockWait(u.ctx, u.name) })},
	{name: "TryWrite", family: readersAndWriters, use: reported(func(u *user) locker.Report { return u.client.WriteLock(lock).Lock(u.ctx, u.name) })},
	{name: "Write", family: readersAndWriters, waits: true, use: reported(func(u *user) locker.Report { return u.client.WriteLock(lock).LockWait(u.ctx, u.name) })},
	{name: "YieldRead", family: readersAndWriters, waits: true, use: yielding(func(u *user) locker.Report { return u.client.ReadLock(lock).LockWait(u.ctx, u.name) })},
	{name: "YieldWrite", family: readersAndWriters, waits: true, use: yielding(func(u *user) locker.Report { return u.client.WriteLock(lock).LockWait(u.ctx, u.name) })},

	{name: "TrySlot", family: semaphores, use: reported(func(u *user) locker.Report { return u.client.Semaphore(lock, u.slots()).Lock(u.ctx, u.name) })},
	{name: "Slot", family: semaphores, waits: true, use: reported(func(u *user) locker.Report { return u.client.Semaphore(lock, u.slots()).LockWait(u.ctx, u.name) })},
	{name: "YieldSlot", family: semaphores, waits: true, use: yielding(func(u *user) locker.Report { return u.client.Semaphore(lock, u.slots()).LockWait(u.ctx, u.name) })},

	{name: "Share", family: partitions, waits: true, longRunning: true, polls: true, use: share},
}

// reported builds call.use from a method that returns a [locker.Report].
func reported(acquire func(u *user) locker.Report) func(*user) {
	return func(u *user) {
		r := acquire(u)
		if r.Msg != locker.Success {
			u.returned(false, r.Err)
			return
		}
		h := u.begin(r, lock)
		u.keep(r.Done)
		u.end(h)
		u.returned(true, r.Unlock())
	}
}

// work is the body of a callback that runs under the named locks.
func (u *user) work(ctx context.Context, names ...string) error {
	var all []*hold
	for _, name := range names {
		all = append(all, u.begin(locker.ReportFromContext(ctx, name), name))
	}
	u.keep(ctx.Done())
	u.end(all...)
	return nil
}

// keep blocks until it is the user's turn to release the lock, or until done is closed.
func (u *user) keep(done <-chan struct{}) {
	u.await(&event{text: u.name + " releases the lock", turn: ends}, done)
}

// quit acquires two locks with one quit channel. Sending a value must release one of them, and
// closing the channel must release both.
func quit(u *user) {
	quit := make(chan bool)
	first := u.client.LockWait(u.ctx, lock, u.name, quit)
	if first.Msg != locker.Success {
		u.returned(false, first.Err)
		return
	}
	held := u.begin(first, lock)
	other := u.client.LockWait(u.ctx, second, u.name, quit)
	if other.Msg != locker.Success {
		u.keep(first.Done)
		u.end(held)
		close(quit)
		<-first.Done
		u.returned(true, nil)
		return
	}
	also := u.begin(other, second)
	u.keep(first.Done)
	u.end(held, also)
	if first.Held() && other.Held() {
		select {
		case quit <- true:
			u.checkQuit(first, other)
		case <-time.After(grace):
			if first.Held() && other.Held() {
				u.broken("%s: no goroutine received from the quit channel", u.name)
			}
		}
	}
	close(quit)
	<-first.Done
	<-other.Done
	u.returned(true, nil)
}

// checkQuit checks that a value sent on a shared quit channel releases exactly one of two locks.
func (u *user) checkQuit(first, other locker.Report) {
	select {
	case <-first.Done:
	case <-other.Done:
	case <-time.After(grace):
		u.broken("%s: a value on the quit channel released no lock", u.name)
	}
	if errors.Is(first.Cause(), locker.ErrReleased) && errors.Is(other.Cause(), locker.ErrReleased) {
		u.broken("%s: a value on the quit channel released both locks", u.name)
	}
}

// share calls Share until the user's participation ends.
func share(u *user) {
	go u.giveUpLater(nil)
	err := u.client.Share(u.ctx, lock, u.name, u.slots(), func(ctx context.Context, _ int, _ int64) error {
		h := u.begin(locker.ReportFromContext(ctx, lock), lock)
		<-ctx.Done()
		u.end(h)
		return nil
	})
	u.returned(true, u.ignoreCanceled(err))
}

// participation is how long the first replica stays in Schedule or Share, which is long enough for
// jobs to run and partitions to move. Each further replica stays that much longer.
const participation = 5 * time.Second

// giveUpLater cancels a Schedule or Share call when the user's participation ends, or after
// finished is closed. finished signals that the job is done, and may be nil.
func (u *user) giveUpLater(finished <-chan struct{}) {
	end := &event{text: u.name + " stops participating", turn: slow, moved: true}
	end.due = time.Now().Add(participation * time.Duration(1+slices.Index(u.users, u)))
	u.await(end, finished)
	if syncutil.Closed(finished) {
		u.await(&event{text: u.name + " sees that the job is done", turn: ends}, nil)
	}
	u.giveUp()
}

// ignoreCanceled returns err, unless it is the error of the user's own context.
func (u *user) ignoreCanceled(err error) error {
	if u.ctx.Err() != nil && errors.Is(err, u.ctx.Err()) {
		return nil
	}
	return err
}

// schedule calls Schedule for an hourly job that is already due.
func schedule(u *user) {
	go u.giveUpLater(u.finished)
	err := u.client.Schedule(u.ctx, lock, u.name, hourly{}, func(ctx context.Context, tick time.Time, _ int64) error { return u.runJob(ctx, tick) })
	u.returned(true, u.ignoreCanceled(err))
}

type hourly struct{}

func (hourly) Next(t time.Time) time.Time { return t.Truncate(time.Hour).Add(time.Hour) }

// runJob is the callback for Once and Schedule.
func (u *user) runJob(ctx context.Context, tick time.Time) error {
	u.checkJob(tick)
	u.work(ctx, lock)
	return ctx.Err()
}
