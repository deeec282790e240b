package member

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"
)

// A Watchdog follows one message. Once the message is overdue, the Watchdog asks for probes until
// they give a reason to resend it; see [Kind].
type Watchdog struct {
	Overdue time.Duration // how long after it was sent the message is overdue

	set     *Set
	message Message
	term    uint64 // the Raft term that was known when the message was sent, or 0
	timer   *time.Timer

	mu             sync.Mutex // guards the fields below
	cancel         context.CancelFunc
	stopped, fired bool
}

// Overdue returns how long a message may take before the client probes the members. If the
// message has no route yet, the nearest one counts.
func (s *Set) Overdue(m Message) time.Duration {
	delay := s.cautiousDelay()
	s.mu.Lock()
	defer s.mu.Unlock()

	if m.Route == nil {
		m.Route = slices.MinFunc(s.routes, byTravelTimeLocked)
	}
	return overdue(m, m.Route.minLatency, delay)
}

// Expect starts a Watchdog, which the caller must stop when the response arrives. If the message
// should be resent, the Watchdog calls the resend function once, from another goroutine. That
// function must not block or call Stop. Its argument reports whether the reason is the backstop.
//
// Expect starts no goroutine until the message is overdue.
func (s *Set) Expect(m Message, resend func(backstop bool)) *Watchdog {
	w := &Watchdog{Overdue: s.Overdue(m), set: s, message: m, term: s.config.Term()}
	w.timer = time.AfterFunc(time.Until(m.Sent.Add(w.Overdue)), func() { s.config.Tasks.Go(func() { w.run(resend) }) })
	return w
}

// Stop stops the Watchdog, and reports whether it has called the resend function. The Watchdog
// never calls that function after Stop has returned.
func (w *Watchdog) Stop() (fired bool) {
	if w.timer.Stop() {
		return false
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stopped = true; w.cancel != nil {
		w.cancel()
	}
	return w.fired
}

func (w *Watchdog) run(resend func(backstop bool)) {
	ctx, cancel := context.WithCancel(w.set.config.Life)
	defer cancel()
	w.mu.Lock()
	if w.cancel = cancel; w.stopped {
		cancel()
	}
	w.mu.Unlock()

	found, backstop := w.awaitEvidence(ctx)

	w.mu.Lock()
	defer w.mu.Unlock()
	if w.fired = found && !w.stopped; w.fired {
		resend(backstop)
	}
}

// awaitEvidence blocks until there is a reason to resend the message or ctx is done.
func (w *Watchdog) awaitEvidence(ctx context.Context) (found, backstop bool) {
	s, m := w.set, w.message
	s.syncRoutes() // the endpoint may have been removed; patrol tries again after an error
	for askAt := time.Now(); ctx.Err() == nil; {
		v, changed := w.evidence()
		resendAt, backstop := v.resendAt(m)
		now := time.Now()
		if !resendAt.IsZero() && !resendAt.After(now) {
			return true, backstop
		}
		wakeAt := resendAt
		if resendAt.IsZero() || backstop || m.Kind.IsLogin() { // more probes may give an earlier reason
			if !askAt.After(now) {
				askAt = now.Add(cmp.Or(s.sendRound(m.Limit), roundInterval(m, now.Sub(m.Sent))))
			}
			if wakeAt.IsZero() || askAt.Before(wakeAt) {
				wakeAt = askAt
			}
		}
		timer := time.NewTimer(wakeAt.Sub(now))
		select {
		case <-timer.C:
		case <-changed:
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return false, false
}

// evidence returns what is known now, and a channel that is closed when more is known.
func (w *Watchdog) evidence() (evidence, <-chan struct{}) {
	s, route := w.set, w.message.Route
	v := evidence{delay: s.Delay(), overdue: w.Overdue, termWhenSent: w.term, term: s.config.Term()}
	s.mu.Lock()
	defer s.mu.Unlock()
	v.own, v.hasBetterRoute, v.onlyRoute = route.health, s.bestRankLocked() < route.rank(), len(s.routes) == 1
	v.first, v.electedAt = s.first, s.electedAt
	return v, s.changed
}
