package locker

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// WithObserver registers f to receive an [Event] whenever the client acquires, releases, loses or
// fails to acquire a lock. Use it to collect metrics.
//
// Events are delivered asynchronously, one at a time and in order, so f may block or call the
// client without delaying any lock operation. If 10,000 events are pending, the client drops new
// ones, and counts them in [Event.Missed] and [Stats.EventsMissed].
//
// A panic in f is not recovered and crashes the process. Note that lock names can contain arbitrary
// bytes, and some metrics libraries panic on a label that is not valid UTF-8. The extra/prometheus
// module handles this for you.
func WithObserver(f func(Event)) Option {
	return func(o *options) { o.observe = &f }
}

// An Event describes something that happened to one of the client's locks. See [WithObserver].
type Event struct {
	// Kind is the type of event.
	Kind EventKind

	// Name is the name of the lock or semaphore, without the [WithPrefix] prefix.
	Name string

	// Slot is the semaphore slot number. It is 0 for other locks and for [Refused] events.
	Slot int

	// Token is the acquisition's fencing token, or 0 for [Refused] events.
	Token int64

	// Elapsed is how long the call took for [Acquired] and [Refused] events, and how long the lock
	// was held for [Released] and [Lost] events.
	Elapsed time.Duration

	// Err is the reason for a [Lost] or [Refused] event. It is nil for other kinds, and when a
	// try-lock found the lock already held.
	Err error

	// Missed is the number of events dropped just before this one because the observer was too
	// slow.
	Missed int
}

// An EventKind identifies the type of an [Event].
type EventKind int

// The possible values of [Event.Kind].
const (
	Acquired EventKind = iota // the client acquired the lock
	Released                  // the client released or detached the lock, or is about to
	Lost                      // the client lost the lock
	Refused                   // a call did not acquire the lock, due to contention or an error
)

// String returns the kind's name in lowercase, such as "acquired", for use as a metric label.
func (k EventKind) String() string {
	if k < Acquired || k > Refused {
		return "unknown"
	}
	return [...]string{"acquired", "released", "lost", "refused"}[k]
}

// An observer delivers events to the WithObserver callback.
type observer struct {
	feed   *syncutil.Feed[Event]
	prefix string
}

func newObserver(ctx context.Context, f *func(Event), prefix string) *observer {
	if f == nil || *f == nil {
		return nil
	}
	return &observer{prefix: prefix, feed: syncutil.NewFeed(ctx, func(e Event, missed int) {
		e.Missed = missed
		(*f)(e)
	})}
}

// changed reports that a lock was acquired (if cause is nil), released or lost.
func (o *observer) changed(h *holds.Hold, elapsed time.Duration, cause error) {
	name, slot := nameOf(h, o.prefix)
	e := Event{Kind: Acquired, Name: name, Slot: slot, Token: h.Token, Elapsed: elapsed}
	switch {
	case errors.Is(cause, ErrLost):
		e.Kind, e.Err = Lost, cause
	case cause != nil:
		e.Kind = Released
	}
	o.feed.Add(e)
}

func (o *observer) refused(name string, began time.Time, err error) {
	if o != nil {
		o.feed.Add(Event{Kind: Refused, Name: name, Elapsed: time.Since(began), Err: err})
	}
}

func (o *observer) missed() int64 {
	if o == nil {
		return 0
	}
	return o.feed.Missed()
}
