// Package retry sends a request until it succeeds. After a transient error, it backs off and tries
// another member. If the request is merely overdue, it resends it only when package member finds a
// reason to. The first attempt keeps running, and whichever response arrives first is used.
//
// etcd may therefore receive a request more than once, and every caller must recognize the effect
// of its own earlier attempts. [Result] reports when there may be such an effect.
//
// A retry follows an attempt that has failed, whereas a resend overlaps one that is still in
// flight. An attempt is pending while it is in flight or its outcome is unknown.
//
// A route is a connection to one endpoint. A probe is a read that shows whether its member
// responds. A watchdog starts probes once an attempt is overdue, and decides when to resend. The
// backstop is its last resort: one resend although the member responds to probes. Only a login can
// get further ones, a minute apart.
package retry

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

// requireLeaderAfter limits how long a first attempt waits unnoticed on a member that has no etcd
// leader. An attempt that is overdue sooner starts the probes. Any other attempt is sent with
// clientv3.WithRequireLeader, so that such a member rejects it.
const requireLeaderAfter = 250 * time.Millisecond

// A Sender describes how to send one kind of request. Only Members is required.
type Sender struct {
	Members *member.Set
	Kind    member.Kind

	// Urgency replaces the time until the deadline in the rules for resending. It is for a request
	// that continues for longer than its callers can wait.
	Urgency time.Duration

	// Prepare is called before each attempt, and blocks until the attempt can be sent.
	Prepare func(context.Context) error

	// Usable is called after an attempt has failed. If it returns an error, that ends the request.
	Usable func() error
}

// A Result is the outcome of a request.
type Result[T any] struct {
	Value T
	Err   error

	// Pending reports that some attempt has an unknown outcome. etcd may still apply that attempt,
	// even minutes later. It may also have applied it already, in which case Value can show its
	// effect.
	Pending bool
}

// Do sends a request by calling the send function, until a call succeeds, a call returns a
// permanent error, or the limit is reached. It calls the function again after a transient error, or
// when a [member.Watchdog] finds a reason to resend. Calls may therefore overlap, and Do returns
// only after all of them have returned. A [failure.NotEtcd] error counts as permanent only once
// every endpoint has returned it.
//
// If the limit is reached, Err is [failure.ErrNoAnswer] or the context's cause, combined with the
// last transient error; see [failure.WithLastAttempt].
//
// The first call runs on the caller's goroutine, so Do starts no goroutine while the cluster is
// healthy.
func Do[T any](limit Limit, s *Sender, send func(context.Context, *member.Route) (T, error)) Result[T] {
	ctx, cancel := limit.Context()
	defer cancel()

	s.Members.BeginRequest()
	defer s.Members.EndRequest()

	r := &request[T]{Sender: s, ctx: ctx, cancel: cancel, send: send}
	r.run(0) // no resends so far

	// A resend may still be in flight. Whichever attempt finishes the request cancels ctx.
	<-ctx.Done()
	r.failIfUnfinished()
	r.resendTasks.Wait()
	return *r.result
}

// A request is the state of one call to [Do].
type request[T any] struct {
	*Sender
	ctx         context.Context // done when the request is finished or its limit is reached
	cancel      context.CancelFunc
	send        func(context.Context, *member.Route) (T, error)
	resendTasks sync.WaitGroup // one goroutine for each resend

	mu          sync.Mutex // guards the fields below
	pending     int        // attempts that are in flight or whose outcome is unknown
	tried       member.Tried
	notEtcd     map[*member.Route]bool // see [request.ruleOut]
	backstopped bool                   // already resent for the backstop
	lastErr     error                  // most recent transient error
	result      *Result[T]             // nil until the request is finished
}

// run sends the request, and retries it until it is finished or has been resent. The argument is
// how many times the request has been resent before this call.
func (r *request[T]) run(resends int) {
	backoff := failure.MinBackoff
	for r.ctx.Err() == nil {
		var value T
		var resent bool
		m, err := r.begin(resends)
		if err == nil {
			first := resends == 0 && backoff == failure.MinBackoff

			// Once the backoff has reached its maximum, the whole cluster probably has no etcd
			// leader, and it is cheaper to wait inside etcd than to poll.
			requireLeader := backoff < failure.MaxBackoff
			value, resent, err = r.attempt(m, first, requireLeader)
		}

		retry := r.settle(m.Route, value, err)
		if !retry {
			return
		}
		if resent {
			return // the resend's goroutine has taken over the retries
		}

		failure.BackOff(r.ctx, err, backoff)
		backoff = min(2*backoff, failure.MaxBackoff)
	}
}

// begin picks the route for an attempt, and counts the attempt as pending. If it fails, the
// message has no route.
func (r *request[T]) begin(resends int) (member.Message, error) {
	if r.Prepare != nil {
		if err := r.Prepare(r.ctx); err != nil {
			return member.Message{}, err
		}
	}

	r.mu.Lock()
	tried := r.tried
	r.mu.Unlock()
	route, pickErr := r.Members.Pick(r.ctx, r.Kind, tried) // may block, so r.mu must not be held

	r.mu.Lock()
	defer r.mu.Unlock()

	// No attempt may start once the request is finished, because Result.Pending would miss it.
	if err := cmp.Or(pickErr, r.ctx.Err()); err != nil {
		return member.Message{}, err
	}
	r.pending++

	now := time.Now()
	deadline, _ := r.ctx.Deadline()
	limit := deadline.Sub(now)
	if r.Urgency != 0 {
		limit = r.Urgency // callers can't wait until the deadline, so time the resends by this
	}
	return member.Message{
		Kind:        r.Kind,
		Route:       route,
		Sent:        now,
		Limit:       limit,
		Resends:     resends,
		Backstopped: r.backstopped,
	}, nil
}

// attempt sends the request once. It also reports whether the request has been resent meanwhile.
// The argument named first is true if this is neither a retry nor a resend. requireLeader allows
// the attempt to ask a member without an etcd leader to reject it.
func (r *request[T]) attempt(m member.Message, first, requireLeader bool) (value T, resent bool, err error) {
	members := r.Members
	members.CountSent()      // for the statistics
	delay := members.Delay() // from before the request, for RecordLatency to cap outliers
	watchdog := members.Expect(m, func(backstop bool) { r.resend(m, backstop) })

	// A first attempt that is soon overdue relies on the probes to detect a missing etcd leader.
	ctx := r.ctx
	reliesOnProbes := first && watchdog.Overdue < requireLeaderAfter
	if requireLeader && !reliesOnProbes {
		ctx = clientv3.WithRequireLeader(ctx)
	}
	value, err = r.send(ctx, m.Route)

	// A login is much slower than other requests, so it would distort the latency estimates.
	took := time.Since(m.Sent)
	if err == nil && !m.Kind.IsLogin() {
		members.RecordLatency(took, delay) // for the whole cluster
		members.Measure(m.Route, took)     // for this route
	}

	resent = watchdog.Stop()
	return value, resent, err
}

// settle records the outcome of an attempt, and reports whether it calls for a retry. The route is
// nil if the attempt wasn't sent.
func (r *request[T]) settle(route *member.Route, value T, err error) (retry bool) {
	// If the client has become unusable, adding the reason to the error ends the request.
	if err != nil && r.Usable != nil {
		if reason := r.Usable(); reason != nil && !errors.Is(err, reason) {
			err = fmt.Errorf("%w: %w", reason, err)
		}
	}

	// An endpoint that isn't etcd is a permanent error only if no other endpoint is left to try.
	if route != nil && failure.NotEtcd(err) {
		othersRemain := r.ruleOut(route)
		if othersRemain {
			err = failure.Retryable(err, nil /* no early retry */)
		}
	}

	retry = r.record(route, value, err)
	if retry {
		r.Members.Failed(err)       // lets other requests explain their timeouts
		r.Members.PrepareRetry(err) // reconnects, and may probe the members
	}
	return retry
}

// record updates the request with the outcome of an attempt, and reports whether to retry. The
// route is nil if the attempt wasn't sent.
func (r *request[T]) record(route *member.Route, value T, err error) (retry bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.result != nil {
		return false // the request is already finished
	}
	if err == nil {
		r.Members.Responded()
		r.pending--
		r.finishLocked(value, nil)
		return false
	}
	if r.ctx.Err() != nil {
		return false // Do reports the limit, and the attempt stays pending
	}

	// A failed attempt stays pending unless etcd definitely did not apply it.
	sent := route != nil
	class := failure.Classify(err)
	if sent && class.NotApplied {
		r.pending--
	}

	// After ErrTooLate, a retry would be just as late.
	if !class.Transient || errors.Is(err, failure.ErrTooLate) {
		r.finishLocked(value, err)
		return false
	}

	r.lastErr = err
	if sent {
		// Steer the retry, and other requests, toward another member.
		r.tried = r.tried.With(route)
		r.Members.Penalize(route)
	}
	return true
}

// ruleOut records that a route doesn't lead to etcd, and reports whether any other still might.
func (r *request[T]) ruleOut(route *member.Route) (othersRemain bool) {
	routes := r.Members.Routes()

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.notEtcd == nil {
		r.notEtcd = map[*member.Route]bool{}
	}
	r.notEtcd[route] = true
	return slices.ContainsFunc(routes, func(other *member.Route) bool { return !r.notEtcd[other] })
}

// resend sends the request again, and leaves the earlier attempt running. The flag reports that the
// reason is package member's backstop.
func (r *request[T]) resend(earlier member.Message, backstop bool) {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.tried = r.tried.With(earlier.Route)
	if backstop {
		r.backstopped = true
	}
	if r.ctx.Err() != nil {
		return // the request is finished, or has reached its limit
	}

	r.Members.CountResent()
	r.resendTasks.Go(func() { r.run(earlier.Resends + 1) })
}

// failIfUnfinished is called once r.ctx is done. If no attempt has set the result, the limit was
// reached, and it finishes the request with that error.
func (r *request[T]) failIfUnfinished() {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.result != nil {
		return
	}

	// If no attempt has failed, another request's error may explain why etcd didn't respond. Keep
	// only the text, so that Classify doesn't judge this request by another's error.
	otherErr := r.Members.LastErr()
	if r.lastErr == nil && otherErr != nil {
		r.lastErr = errors.New(otherErr.Error())
	}

	var zero T
	err := failure.WithLastAttempt(context.Cause(r.ctx), r.lastErr)
	r.finishLocked(zero, err)
}

// finishLocked sets the result and cancels the remaining attempts.
func (r *request[T]) finishLocked(value T, err error) {
	r.result = &Result[T]{Value: value, Err: err, Pending: r.pending > 0}
	r.cancel()
}
