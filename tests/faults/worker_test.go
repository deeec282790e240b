package faults

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A worker is a goroutine in a client process. It uses one lock at a time. Workers that use plain
// locks never share one with another worker in the same process.
type worker struct {
	locker.Client
	config
	number int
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

// upTo returns a random duration in [0, most).
func upTo(r *rand.Rand, most time.Duration) time.Duration {
	return time.Duration(r.Int64N(int64(most)))
}

// period is how often the clients switch to new lock names. Linearizability is checked per name, at
// a cost in time and memory that is quadratic in the number of operations.
const period = time.Minute

// name returns the name of the lock that the worker should use next.
func (w *worker) name() string {
	lock := fmt.Sprint(w.number)
	switch w.number {
	case fresh:
		return fmt.Sprintf("%sfresh/%d/%d", prefix, w.config.Number, w.out.values.Add(1))
	case keeper:
		lock = fmt.Sprint("slot", w.Slot)
	case neighbor:
		lock = fmt.Sprint("slot", (w.Slot+1)%processes)
	}
	return fmt.Sprintf("%s%d/%s", prefix, now()/instant(period), lock)
}

func (w *worker) work() {
	for {
		select {
		case <-w.stop:
			return
		case <-time.After(upTo(w.rand, 20*time.Millisecond)):
		}
		switch name := w.name(); w.rand.IntN(8) {
		case 0:
			w.get(name)
		case 1:
			w.watch(name)
		case 2, 3, 4:
			value, from := w.value(), now()
			w.acquired(name, value, from, from.add(timeout), w.Lock(name, value, nil))
		default:
			value, from, patience := w.value(), now(), upTo(w.rand, 2*ttl)
			ctx, cancel := context.WithTimeout(context.Background(), patience)
			r := w.LockWait(ctx, name, value, nil)
			// If the deadline was short, the error may also be ErrNoAnswer, which is not a failure
			// here.
			if r.Err != nil && ctx.Err() != nil {
				r.Err = ctx.Err()
			}
			w.acquired(name, value, from, from.add(patience), r)
			cancel()
		}
	}
}

// value returns a value that is unique to one call.
func (w *worker) value() string { return fmt.Sprint(w.config.Number, "/", w.out.values.Add(1)) }

func (w *worker) get(name string) {
	from := now()
	value, err := w.Get(name)
	r := record{Kind: read, Name: name, Value: value, From: from, To: now(), Limit: from.add(timeout)}
	if err != nil && !errors.As(err, new(locker.LockNotFound)) {
		r.Kind, r.Err = failed, err.Error()
	}
	w.out.print(r)
}

func (w *worker) watch(name string) {
	values, quit, end := make(chan string), make(chan bool), time.After(upTo(w.rand, 200*time.Millisecond))
	ended := make(chan error, 1)
	go func() { ended <- w.Watch(name, values, quit) }()
	for {
		select {
		case <-values:
		case <-end:
			from := now()
			close(quit)
			err := <-ended
			w.out.print(record{Kind: watched, Name: name, From: from, To: now(), Limit: from, Err: text(err)})
			return
		}
	}
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// acquired records the outcome of Lock or LockWait. If the call got the lock, the worker holds it
// for a while and then releases it.
func (w *worker) acquired(name, value string, from, limit instant, r locker.Report) {
	result := record{Kind: acquired, Name: name, Value: value, Token: r.Token, From: from, To: now(), Limit: limit, Err: text(r.Err)}
	switch {
	case errors.Is(r.Err, context.DeadlineExceeded) && !errors.Is(r.Err, locker.ErrNoAnswer):
		result.Kind, result.Err = gaveUp, ""
	case r.Err != nil:
		result.Kind = failed
	case r.Msg == locker.Fail:
		result.Kind = rejected
	}
	w.out.print(result)
	if result.Kind != acquired {
		return
	}
	term := upTo(w.rand, 50*time.Millisecond)
	if w.number == keeper {
		term = ttl + upTo(w.rand, 3*ttl)
	}
	// Start from the beginning of the call, because the process may have been paused since then and
	// already lost the lock.
	last, end := from, time.After(term)
	for {
		looked := now()
		if !r.Held() {
			w.lost(name, r, last)
			return
		}
		last = looked
		select {
		case <-end:
			w.release(name, r, last)
			return
		case <-w.stop:
			w.release(name, r, last)
			return
		case <-time.After(2 * time.Millisecond):
		}
	}
}

// warning is the minimum notice that a holder gets of a loss before its key changes in etcd.
const warning = 200 * time.Millisecond

// lost records the loss of a lock. last is the last time that Held returned true, so the key must
// have existed for at least [warning] after that.
func (w *worker) lost(name string, r locker.Report, last instant) {
	end := record{Kind: ended, Name: name, Token: r.Token, From: last.add(warning), Lost: true, Err: text(r.Cause())}
	select {
	case <-r.Done:
	case <-time.After(time.Second):
		panic("Done is still open after the lock was lost")
	}
	if !errors.Is(r.Cause(), locker.ErrLost) {
		panic(r.Cause())
	}
	w.out.print(end)
}

func (w *worker) release(name string, r locker.Report, last instant) {
	// The process may be killed after etcd has applied the release, but before Unlock returns.
	w.out.print(record{Kind: unlocks, Name: name, Token: r.Token, From: last})
	from := now()
	err := r.Unlock()
	end := record{Kind: ended, Name: name, Token: r.Token, From: from, To: now(), Limit: from.add(timeout), Err: text(err)}
	if r.Held() {
		panic("Held returned true after Unlock")
	}
	// The lock was lost before or during the call. If it was during the call, etcd may have applied
	// the release too.
	if errors.Is(err, locker.ErrLost) {
		end.From, end.Lost = min(from, last.add(warning)), true
	}
	w.out.print(end)
}
