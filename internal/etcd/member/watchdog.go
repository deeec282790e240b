package member

import (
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
	w := &Watchdog{
		Overdue: s.Overdue(m),
		set:     s,
		message: m,
		term:    s.config.Term(),
	}

	overdueAt := m.Sent.Add(w.Overdue)
	w.timer = time.AfterFunc(time.Until(overdueAt), func() {
		s.config.Tasks.Go(func() { w.run(resend) })
	})
	return w
}

// Stop stops the Watchdog, and reports whether it has called the resend function. The Watchdog
// never calls that function after Stop has returned.
func (w *Watchdog) Stop() (fired bool) {
	if w.timer.Stop() {
		return false // the message was never overdue
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	w.stopped = true
	if w.cancel != nil {
		w.cancel()
	}
	return w.fired
}

// run follows an overdue message until it is resent or the Watchdog is stopped.
func (w *Watchdog) run(resend func(backstop bool)) {
	ctx, cancel := context.WithCancel(w.set.config.Life)
	defer cancel()

	w.mu.Lock()
	w.cancel = cancel
	if w.stopped { // Stop came before there was anything to cancel
		cancel()
	}
	w.mu.Unlock()

	found, backstop := w.awaitEvidence(ctx)

	// Holding mu ensures that the callback isn't called after Stop has returned.
	w.mu.Lock()
	defer w.mu.Unlock()
	w.fired = found && !w.stopped
	if w.fired {
		resend(backstop)
	}
}

// awaitEvidence blocks until there is a reason to resend the message or ctx is done. It reports
// whether it found a reason, and whether that is the backstop.
func (w *Watchdog) awaitEvidence(ctx context.Context) (found, backstop bool) {
	w.set.syncRoutes() // the endpoint may have been removed; patrol tries again after an error

	nextRound := time.Now()
	for ctx.Err() == nil {
		evidence, changed := w.evidence()
		resendAt, backstop := evidence.resendAt(w.message)
		hasReason := !resendAt.IsZero()
		now := time.Now()
		if hasReason && !resendAt.After(now) {
			return true, backstop
		}

		// The backstop and a login's resend are far off, so more probes may give an earlier reason.
		wakeAt := resendAt
		if !hasReason || backstop || w.message.Kind.IsLogin() {
			if !nextRound.After(now) {
				nextRound = w.askForRound(now)
			}
			if !hasReason || nextRound.Before(resendAt) {
				wakeAt = nextRound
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

// askForRound sends a round of probes unless it is too soon, and returns when to ask again.
func (w *Watchdog) askForRound(now time.Time) time.Time {
	restOfGap := w.set.sendRound(w.message.Limit)
	if restOfGap > 0 {
		return now.Add(restOfGap)
	}

	age := now.Sub(w.message.Sent)
	return now.Add(roundInterval(w.message, age))
}

// evidence returns what is known now, and a channel that is closed when more is known.
func (w *Watchdog) evidence() (evidence, <-chan struct{}) {
	s := w.set
	delay := s.Delay()
	term := s.config.Term()
	s.mu.Lock()
	defer s.mu.Unlock()

	route := w.message.Route
	return evidence{
		route:          route.health,
		hasBetterRoute: s.bestRankLocked() < route.rank(),
		onlyRoute:      len(s.routes) == 1,
		firstResponse:  s.firstResponse,
		electedAt:      s.electedAt,
		delay:          delay,
		overdue:        w.Overdue,
		termWhenSent:   w.term,
		term:           term,
	}, s.changed
}
