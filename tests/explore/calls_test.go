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
	switch h.family {
	case locks:
		return key == h.lock
	case readersAndWriters:
		if h.reads() {
			return strings.HasPrefix(key, keys.Readers(h.lock))
		}
		return key == keys.Door(h.lock)
	default:
		return key == keys.Slot(keys.SlotQueue(h.lock), h.Slot)
	}
}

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

// reads reports whether the call acquires a read lock.
func (c call) reads() bool { return strings.HasSuffix(c.name, "Read") }

// queues reports whether the call waits in the lock's queue, with no time limit.
func (c call) queues() bool { return c.waits && !c.polls }

var calls = []call{
	{name: "Lock", use: reported(tryLock)},
	{name: "LockWait", waits: true, use: reported(lockWait)},
	{name: "Briefly", use: reported(waitAtMost(timeout / 2))},
	{name: "AtOnce", use: reported(waitAtMost(0))},
	{name: "TryDo", use: tryDo},
	{name: "DoAll", waits: true, use: doAll},
	{name: "Quit", waits: true, leaves: true, use: quit},
	{name: "Once", waits: true, polls: true, stores: true, use: once},
	{name: "Schedule", waits: true, longRunning: true, polls: true, stores: true, use: schedule},
	{name: "Detach", waits: true, leaves: true, use: detachAndRelease},
	{name: "Expire", leaves: true, expires: true, use: detachOrTamper},
	{name: "Yield", waits: true, use: yielding(lockWait)},

	{name: "TryRead", family: readersAndWriters, use: reported(tryRead)},
	{name: "Read", family: readersAndWriters, waits: true, use: reported(readWait)},
	{name: "TryWrite", family: readersAndWriters, use: reported(tryWrite)},
	{name: "Write", family: readersAndWriters, waits: true, use: reported(writeWait)},
	{name: "YieldRead", family: readersAndWriters, waits: true, use: yielding(readWait)},
	{name: "YieldWrite", family: readersAndWriters, waits: true, use: yielding(writeWait)},

	{name: "TrySlot", family: semaphores, use: reported(trySlot)},
	{name: "Slot", family: semaphores, waits: true, use: reported(slotWait)},
	{name: "YieldSlot", family: semaphores, waits: true, use: yielding(slotWait)},

	{name: "Share", family: partitions, waits: true, longRunning: true, polls: true, use: share},
}

func tryLock(u *user) locker.Report   { return u.client.Lock(lock, u.name, nil) }
func lockWait(u *user) locker.Report  { return u.client.LockWait(u.ctx, lock, u.name, nil) }
func readWait(u *user) locker.Report  { return u.client.ReadLock(lock).LockWait(u.ctx, u.name) }
func writeWait(u *user) locker.Report { return u.client.WriteLock(lock).LockWait(u.ctx, u.name) }

func tryRead(u *user) locker.Report {
	return u.checkDenial(u.client.ReadLock(lock).TryLock(u.ctx, u.name))
}

func tryWrite(u *user) locker.Report {
	return u.checkDenial(u.client.WriteLock(lock).TryLock(u.ctx, u.name))
}

func trySlot(u *user) locker.Report {
	return u.checkDenial(u.client.Semaphore(lock, u.slots()).TryLock(u.ctx, u.name))
}

func slotWait(u *user) locker.Report {
	return u.client.Semaphore(lock, u.slots()).LockWait(u.ctx, u.name)
}

func waitAtMost(limit time.Duration) func(*user) locker.Report {
	return func(u *user) locker.Report {
		return u.client.WaitAtMost(limit).LockWait(u.ctx, lock, u.name, nil)
	}
}

func tryDo(u *user) {
	ran, err := u.client.TryDo(u.ctx, lock, u.name, func(ctx context.Context, _ int64) error {
		return u.work(ctx, lock)
	})
	u.returned(ran, err)
}

func doAll(u *user) {
	ran := false
	err := u.client.DoAll(u.ctx, []string{second, lock}, u.name, func(ctx context.Context, _ []int64) error {
		ran = true
		return u.work(ctx, second, lock)
	})
	u.returned(ran, err)
}

func once(u *user) {
	ran, err := u.client.Once(u.ctx, lock, u.name, u.start, func(ctx context.Context, _ int64) error {
		return u.runJob(ctx, u.start)
	})
	u.returned(ran, err)
}

// reported builds call.use from a method that returns a [locker.Report].
func reported(acquire func(u *user) locker.Report) func(*user) {
	return func(u *user) {
		r := acquire(u)
		if r.Msg != locker.Success {
			u.returned(false /* ran */, r.Err)
			return
		}

		h := u.begin(r, lock)
		u.keep(r.Done)
		u.finish(h)

		err := r.Unlock()
		u.returned(true /* ran */, err)
	}
}

// work is the body of a callback that runs under the named locks.
func (u *user) work(ctx context.Context, names ...string) error {
	var holds []*hold
	for _, name := range names {
		h := u.beginCallback(ctx, name)
		holds = append(holds, h)
	}

	u.keep(ctx.Done())
	u.finish(holds...)
	return nil
}

// finish is like [user.end], but if the client is closing, the user first waits for its turn to
// stop. A choice can postpone that by a TTL, which is beyond the time limit of Close.
func (u *user) finish(holds ...*hold) {
	if errors.Is(holds[0].Cause(), locker.ErrClosed) {
		u.client.stopping.Add(1)
		defer u.client.stopping.Done()
		u.await(&event{text: u.name + " stops using the lock", turn: ends}, nil /* never canceled */)
	}
	u.end(holds...)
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
		u.returned(false /* ran */, first.Err)
		return
	}
	firstHold := u.begin(first, lock)

	other := u.client.LockWait(u.ctx, second, u.name, quit)
	if other.Msg != locker.Success {
		u.keep(first.Done)
		u.end(firstHold)
		close(quit)
		<-first.Done
		u.returned(true /* ran */, nil)
		return
	}
	otherHold := u.begin(other, second)

	u.keep(first.Done)
	u.finish(firstHold, otherHold)
	u.checkQuit(quit, first, other)

	close(quit)
	<-first.Done
	<-other.Done
	u.returned(true /* ran */, nil)
}

// checkQuit sends a value on the quit channel that two locks share, if both are still held.
//
// Guarantee: the value releases exactly one of them.
func (u *user) checkQuit(quit chan<- bool, first, other locker.Report) {
	bothHeld := func() bool { return first.Held() && other.Held() }
	if !bothHeld() {
		return
	}

	select {
	case quit <- true:
	case <-time.After(grace):
		if bothHeld() {
			u.broken("%s: no goroutine received from the quit channel", u.name)
		}
		return
	}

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
	go u.giveUpLater(nil /* no job to finish */)

	err := u.client.Share(u.ctx, lock, u.name, u.slots(), func(ctx context.Context, _ int, _ int64) error {
		h := u.beginCallback(ctx, lock)
		<-ctx.Done()
		u.finish(h)
		return nil
	})
	u.returned(true /* ran */, u.ignoreCanceled(err))
}

// participation is how long the first replica stays in Schedule or Share, which is long enough for
// jobs to run and partitions to move. Each further replica stays that much longer.
const participation = 5 * time.Second

// giveUpLater cancels a Schedule or Share call when the user's participation ends, or after
// finished is closed. finished signals that the job is done, and may be nil.
func (u *user) giveUpLater(finished <-chan struct{}) {
	position := 1 + slices.Index(u.users, u)
	end := &event{
		text:  u.name + " stops participating",
		turn:  slow,
		due:   time.Now().Add(participation * time.Duration(position)),
		moved: true,
	}
	u.await(end, finished)

	if syncutil.Closed(finished) {
		u.await(&event{text: u.name + " sees that the job is done", turn: ends}, nil /* never canceled */)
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

	err := u.client.Schedule(u.ctx, lock, u.name, hourly{}, func(ctx context.Context, tick time.Time, _ int64) error {
		return u.runJob(ctx, tick)
	})
	u.returned(true /* ran */, u.ignoreCanceled(err))
}

type hourly struct{}

func (hourly) Next(t time.Time) time.Time { return t.Truncate(time.Hour).Add(time.Hour) }

// runJob is the callback for Once and Schedule.
func (u *user) runJob(ctx context.Context, tick time.Time) error {
	u.checkJob(tick)
	u.work(ctx, lock)
	return ctx.Err()
}
