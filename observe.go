package locker

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// WithObserver calls f with every event, one at a time and in order. f may be slow, and may call
// the client, because no lock waits for it. If 10,000 events are pending, the client drops new
// ones. It counts them in the next event and in Stats.
//
// The client does not recover from a panic of f, which ends the process. The names of locks may
// have any bytes, and a metrics library may panic if a label is not valid UTF-8. The module
// extra/prometheus takes care of that.
func WithObserver(f func(Event)) Option {
	return func(o *options) { o.observe = &f }
}

// An Event reports what has happened to a lock.
type Event struct {
	Kind    EventKind
	Name    string        // of the lock or semaphore, without the prefix of WithPrefix
	Slot    int           // of a semaphore; 0 for a lock, and if Kind is Refused
	Token   int64         // of the hold; 0 if Kind is Refused
	Elapsed time.Duration // since the call began if Kind is Acquired or Refused; otherwise since the client has acquired the lock
	Err     error         // why the lock was lost or refused; nil if it was released, or refused because it was taken
	Missed  int           // events that were dropped before this one, because the observer was slow
}

// EventKind says what an Event reports.
type EventKind int

// The kinds of events.
const (
	Acquired EventKind = iota // the client has acquired the lock
	Released                  // the client has released or detached the lock, or is about to
	Lost                      // the client has lost the lock
	Refused                   // a call has not acquired the lock
)

// String returns the name of the kind in lower case, as a label for metrics.
func (k EventKind) String() string {
	if k < Acquired || k > Refused {
		return "unknown"
	}
	return [...]string{"acquired", "released", "lost", "refused"}[k]
}

// An observer passes events to the function of WithObserver.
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

// changed reports the begin or the end of a hold.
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
