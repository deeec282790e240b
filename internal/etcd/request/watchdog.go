package request

import (
	"cmp"
	"context"
	"sync"
	"time"
)

// An Expectation describes a message whose response the client is waiting for.
type Expectation struct {
	On       *Route        // the route that the message took; nil means the current one
	Sent     time.Time     // when it was sent
	Deadline time.Time     // when a response stops being useful
	Overdue  time.Duration // how long after sending the client starts a comparison

	// Backstop, if positive, is the age at which the message counts as lost even though no member
	// is bad. It applies only if probes and other requests take much less time than the message has
	// been waiting.
	Backstop time.Duration

	// Urgent means that a lease depends on the response. In a slow cluster, the client normally
	// leaves a gap between comparisons. The first comparison for an urgent message skips that gap.
	Urgent bool

	// holdoff is the minimum age of the message before it is resent. It keeps resends that can't
	// avoid a bad member from flooding the other members, so it doesn't apply once the client has
	// switched from the round-robin route to a pinned one. It doesn't delay comparisons, which
	// other requests may be relying on.
	holdoff time.Duration

	login   bool   // resending the message costs etcd a login
	typical bool   // the message is an ordinary request, whose latency describes the cluster
	term    uint64 // the Raft term that was known when the message was sent, or 0
}

// A Watchdog applies the rule for resending to one message. The rule is the same for requests,
// logins, keepalives and watches. A message that is overdue starts a [comparison], and it is resent
// only on evidence that it would otherwise get no timely response:
//
//   - Its route leads to a member that is silent although another one has responded.
//   - Its route was pinned, and has been given up.
//   - etcd has elected a new leader, so it may have dropped the message.
//   - It has been waiting far longer than later probes took, so etcd has probably dropped it; see
//     Expectation.Backstop. [Do] resends a request for this reason only once, after about half of
//     its time limit, and never resends a login for it.
//
// A cluster that is merely slow provides no such evidence, so it gets no duplicates.
type Watchdog struct {
	conn  *Conn
	e     Expectation
	route *Route // the route that was current at the start, whether or not the message took it
	timer *time.Timer

	mu             sync.Mutex // guards the fields below
	cancel         context.CancelFunc
	stopped, fired bool
}

// Expect starts a Watchdog, which the caller must stop when the response arrives. If the message
// should be resent, the Watchdog calls the resend function once, from another goroutine. That
// function must not block or call Stop. Its argument reports whether Expectation.Backstop was the
// reason.
//
// Expect starts no goroutine until the message is overdue.
func (c *Conn) Expect(e Expectation, resend func(backstop bool)) *Watchdog {
	current := c.router.current.Load()
	e.On, e.term = cmp.Or(e.On, current), c.Now().Term()
	w := &Watchdog{conn: c, e: e, route: current}
	w.timer = time.AfterFunc(time.Until(e.Sent.Add(e.Overdue)), func() { c.tasks.Go(func() { w.run(resend) }) })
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
	ctx, cancel := context.WithDeadline(w.conn.life, w.e.Deadline)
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

// awaitEvidence asks for comparisons at growing intervals, until there is a reason to resend the
// message or ctx is done.
func (w *Watchdog) awaitEvidence(ctx context.Context) (found, backstop bool) {
	c, e := w.conn, w.e
	hurry, askAt := time.Until(e.Deadline)/4, time.Now()
	for typical, urgent, term := e.typical, e.Urgent, e.term; ctx.Err() == nil; {
		// A dead auth token would make the probes hang too.
		if !e.login && !c.authTokens.loggingIn() && c.sinceProbed() >= suspectAfter {
			c.authTokens.suspect()
		}
		now := time.Now()
		resendAt, backstop, changed := w.evidence(now)
		escaped := !w.route.pinned() && c.router.current.Load().pinned()
		if earliest := e.Sent.Add(e.holdoff); !escaped && resendAt.Before(earliest) {
			resendAt = earliest
		}
		if !resendAt.After(now) {
			return true, backstop
		}
		if age := now.Sub(e.Sent); !askAt.After(now) {
			askAt = now.Add(max(minOverdue, min(3*age, hurry, maxAskInterval)))
			if !typical {
				age = 0
			}
			if w.awaitsLogin(now.Add(-c.Delay())) { // the login has its own Watchdog
				typical, askAt = false, now.Add(max(minOverdue, min(age/4, hurry, maxAskInterval)))
			} else if wait := c.router.compare(hurry, age, term, urgent); wait > 0 {
				askAt = now.Add(wait)
			} else {
				typical, urgent, term = false, false, 0
			}
		}
		timer := time.NewTimer(min(askAt.Sub(now), resendAt.Sub(now)))
		select {
		case <-timer.C:
		case <-changed:
		case <-ctx.Done():
		}
		timer.Stop()
	}
	return false, false
}

// awaitsLogin reports whether a login may have held up the message between the given time and now.
func (w *Watchdog) awaitsLogin(since time.Time) bool {
	t := &w.conn.authTokens
	return !w.e.login && (t.loggingIn() || t.loggedInSince(since))
}

// evidence returns when the message should be resent, according to what is known now. If there is
// no reason to resend it, that time is past the deadline. backstop reports whether the reason is
// Expectation.Backstop. The returned channel is closed when more is known.
func (w *Watchdog) evidence(now time.Time) (resendAt time.Time, backstop bool, changed <-chan struct{}) {
	c, e, r := w.conn, w.e, &w.conn.router
	r.mu.Lock()
	found, changed, replaced := r.found, r.changed, e.On != r.current.Load()
	// A resend needs recent evidence of a silent member if it may reach that member again, or if it
	// costs a login. Older evidence is enough for any other resend.
	recent := r.judging || found.ended.After(e.Sent)
	var silentSince time.Time
	if round := e.On.outrun; round != nil && round.silent > 0 && !(e.login && r.partitionedBy(e.Sent)) {
		stillWaiting := now.Sub(round.began) < probeTimeout // a pending probe is recent evidence
		if recent || replaced && !e.login || e.login && stillWaiting {
			silentSince = round.began
		}
	}
	r.mu.Unlock()
	// A burst of logins silences every member, including those that responded just before it. A
	// login is therefore resent only if a member has responded well after the login was sent.
	if e.login && c.sinceProbed() > time.Since(e.Sent)-e.Overdue/2 {
		silentSince = time.Time{}
	}

	switch {
	case replaced && e.On.pinned(), found.showsElection(e):
		return now, false, changed
	case !silentSince.IsZero():
		return w.outrunAt(silentSince, found, replaced), false, changed
	case e.Backstop > 0 && found.last > 0 && !found.began.Before(e.Sent) && !w.awaitsLogin(found.began):
		return e.Sent.Add(max(e.Backstop, 4*found.last, c.patience(), c.Delay())), true, changed
	}
	return e.Deadline.Add(time.Hour), false, changed
}

// outrunAt returns when to resend a message whose route has a member that has been silent since the
// given time. replaced reports whether the client has a better route.
func (w *Watchdog) outrunAt(silentSince time.Time, found finding, replaced bool) time.Time {
	c, e := w.conn, w.e
	if e.login || !replaced {
		// Wait for strong evidence, but not so long that the resend is too late for the leases that
		// depend on it. A login must also leave time before its own deadline.
		wait := min(strongEvidence, cmp.Or(c.TTL/8, strongEvidence))
		if e.login {
			wait = min(wait, e.Deadline.Sub(silentSince)/2)
		}
		return silentSince.Add(wait)
	}
	// The member may just be far away. Routing new requests around it is free, but a duplicate is
	// not, so allow time for a response from the farthest member.
	farthest, known := c.distance()
	if !known {
		farthest = connectTime / 2
	}
	return e.Sent.Add(min(min(found.first, maxTolerance)+2*farthest, e.Deadline.Sub(e.Sent)/2))
}

// showsElection reports whether etcd seems to have changed its leader since a message was sent.
func (f finding) showsElection(e Expectation) bool {
	switch {
	case f.ended.Before(e.Sent):
		return false
	case f.election.After(e.Sent):
		return true
	// A login starts with a linearizable read, which an election doesn't drop, and a burst of logins
	// can cause a long silence by itself.
	case e.login:
		return false
	case f.term > 0 && e.term > 0:
		return f.term > e.term
	}
	// If either Raft term is unknown, the only sign of an election is a long silence of all
	// members.
	return f.first >= stallTime && !f.began.Before(e.Sent)
}
