package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A worker is a goroutine in a client process. It uses one lock at a time. Workers that use plain
// locks never share one with another worker in the same process.
type worker struct {
	locker.Client
	config
	index  int           // among the workers of its process
	serial *atomic.Int64 // shared by those workers, to make names and values unique
	rand   *rand.Rand
	out    *output
	stop   <-chan struct{} // closed when the worker must stop
	bugs   <-chan string   // receives the parent's command to panic or exit inside a callback
}

// workers is the number of plain-lock workers in each client, and the other constants are the
// indexes of those with a special role. The remaining workers compete with the other clients for
// locks that they hold briefly.
const (
	workers  = 5
	fresh    = 4 // uses a new lock name for every call
	keeper   = 3 // holds its slot's lock for a long time, so that every fault hits a holder
	neighbor = 2 // waits for the next slot's lock
)

// period is how often the clients switch to new lock names. Linearizability is checked per name, at
// a cost in time and memory that is quadratic in the number of operations.
const period = time.Minute

// name returns the name of the lock that the worker should use next.
func (w *worker) name() string {
	lock := fmt.Sprint(w.index)
	switch w.index {
	case fresh:
		return fmt.Sprintf("%sfresh/%d/%d", prefix, w.Number, w.serial.Add(1))
	case keeper:
		lock = fmt.Sprint("slot", w.Slot)
	case neighbor:
		lock = fmt.Sprint("slot", (w.Slot+1)%processes)
	}
	return fmt.Sprintf("%s%d/%s", prefix, now()/instant(period), lock)
}

// value returns a value that is unique to one call.
func (w *worker) value() string { return fmt.Sprint(w.Number, "/", w.serial.Add(1)) }

// rest sleeps for a random time of less than most, and reports whether the worker should continue.
func (w *worker) rest(most time.Duration) bool {
	select {
	case <-w.stop:
		return false
	case <-time.After(w.rand.N(most)):
		return true
	}
}

// work makes random calls on plain locks until the worker is stopped.
func (w *worker) work() {
	for w.rest(20 * time.Millisecond) {
		name := w.name()
		switch w.rand.IntN(8) {
		case 0:
			w.get(name)
		case 1:
			w.watch(name)
		case 2, 3, 4:
			w.lock(name)
		default:
			w.lockWait(name)
		}
	}
}

func (w *worker) get(name string) {
	from := now()
	value, err := w.Get(name)

	r := record{Kind: read, Name: name, Value: value, From: from, To: now(), Limit: from.add(timeout)}
	if err != nil && !errors.As(err, new(locker.LockNotFound)) {
		r.Kind = failed
		r.Err = err.Error()
	}
	w.out.print(r)
}

// watch runs Watch for a moment, and records how long it takes to stop.
func (w *worker) watch(name string) {
	values := make(chan string)
	quit := make(chan bool)
	timeUp := time.After(w.rand.N(200 * time.Millisecond))
	returned := make(chan error, 1)
	go func() { returned <- w.Watch(name, values, quit) }()

	for {
		select {
		case <-values:
		case <-timeUp:
			from := now()
			close(quit)
			err := <-returned
			w.out.print(record{Kind: watched, Name: name, From: from, To: now(), Limit: from, Err: errText(err)})
			return
		}
	}
}

func (w *worker) lock(name string) {
	value := w.value()
	from := now()
	report := w.Lock(name, value, nil)
	w.recordAndHold(name, value, from, from.add(timeout), report)
}

func (w *worker) lockWait(name string) {
	value := w.value()
	from := now()
	patience := w.rand.N(2 * ttl)
	ctx, cancel := context.WithTimeout(context.Background(), patience)
	defer cancel()

	report := w.LockWait(ctx, name, value, nil)
	if report.Err != nil && ctx.Err() != nil {
		// If the deadline was short, the error may also be ErrNoAnswer, which is no failure here.
		report.Err = ctx.Err()
	}
	w.recordAndHold(name, value, from, from.add(patience), report)
}

// recordAndHold records the outcome of Lock or LockWait, and holds the lock if the call got it.
func (w *worker) recordAndHold(name, value string, from, limit instant, report locker.Report) {
	result := record{
		Name:  name,
		Value: value,
		Token: report.Token,
		From:  from,
		To:    now(),
		Limit: limit,
	}
	switch {
	case errors.Is(report.Err, context.DeadlineExceeded) && !errors.Is(report.Err, locker.ErrNoAnswer):
		result.Kind = gaveUp
	case report.Err != nil:
		result.Kind = failed
		result.Err = report.Err.Error()
	case report.Msg == locker.Fail:
		result.Kind = rejected
	default:
		result.Kind = acquired
	}
	w.out.print(result)

	if result.Kind == acquired {
		w.hold(name, report, from)
	}
}

// hold keeps a lock for a random time and then releases it, unless the lock is lost first.
func (w *worker) hold(name string, report locker.Report, callBegan instant) {
	term := w.rand.N(50 * time.Millisecond)
	if w.index == keeper {
		term = ttl + w.rand.N(3*ttl)
	}
	timeUp := time.After(term)

	// Start from the beginning of the call, because the process may have been paused since then and
	// already lost the lock.
	lastHeld := callBegan
	for {
		looked := now()
		if !report.Held() {
			w.recordLoss(name, report, lastHeld)
			return
		}
		lastHeld = looked

		select {
		case <-timeUp:
			w.release(name, report, lastHeld)
			return
		case <-w.stop:
			w.release(name, report, lastHeld)
			return
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// warning is the minimum notice that a holder gets of a loss before its key changes in etcd.
const warning = 200 * time.Millisecond

// recordLoss records the loss of a lock. lastHeld is the last time that Held returned true, so the
// key must have existed for at least [warning] after that.
func (w *worker) recordLoss(name string, report locker.Report, lastHeld instant) {
	end := record{
		Kind:  ended,
		Name:  name,
		Token: report.Token,
		From:  lastHeld.add(warning),
		Lost:  true,
		Err:   errText(report.Cause()),
	}

	select {
	case <-report.Done:
	case <-time.After(time.Second):
		panic("Done is still open after the lock was lost")
	}
	if !errors.Is(report.Cause(), locker.ErrLost) {
		panic(report.Cause())
	}

	w.out.print(end)
}

func (w *worker) release(name string, report locker.Report, lastHeld instant) {
	// The process may be killed after etcd has applied the release, but before Unlock returns.
	w.out.print(record{Kind: unlocks, Name: name, Token: report.Token, From: lastHeld})

	from := now()
	err := report.Unlock()
	end := record{
		Kind:  ended,
		Name:  name,
		Token: report.Token,
		From:  from,
		To:    now(),
		Limit: from.add(timeout),
		Err:   errText(err),
	}
	if report.Held() {
		panic("Held returned true after Unlock")
	}

	if errors.Is(err, locker.ErrLost) {
		// The lock was lost before or during the call. If it was during the call, etcd may have
		// applied the release too.
		end.From = min(from, lastHeld.add(warning))
		end.Lost = true
	}
	w.out.print(end)
}
