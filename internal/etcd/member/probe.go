package member

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// probeTimeout limits a probe. It exceeds etcd's own request timeout of 7 s, because etcd before
// 3.7 counts a canceled request as a failed RPC.
const probeTimeout = 10 * time.Second

// sendRound sends a round of probes, on behalf of a message with the given limit. If the gap after the
// last round isn't over, it sends nothing and returns the time that remains.
func (s *Set) sendRound(limit time.Duration) (wait time.Duration) {
	delay, now := s.Delay(), time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()
	gap, best := gap(s.first, delay, now), s.bestRankLocked()
	if wait = s.first.arrived.Add(gap).Sub(now); wait > 0 {
		return wait
	}
	for _, route := range s.routes {
		if route.justRejected(now) {
			continue
		}
		for range route.probesDue(len(s.routes) == 1, best) {
			s.startProbeLocked(route, now, false)
		}
	}
	if s.lastRound.Equal(now) && !s.stalling {
		s.stalling = s.config.Tasks.Go(func() { s.awaitStall(now, stall(limit, gap)) })
	}
	return 0
}

// startProbeLocked sends one probe in the background, and records its outcome. It requires mu.
func (s *Set) startProbeLocked(route *Route, now time.Time, requireLeader bool) {
	route.health, s.lastRound = route.afterProbesSent(1, now), now
	s.config.Tasks.Go(func() {
		ctx, cancel := context.WithTimeout(route.life, probeTimeout)
		defer cancel()
		a, err := s.probe(ctx, route, now, requireLeader)
		delay := s.Delay()
		s.mu.Lock()
		defer s.mu.Unlock()
		if err == nil && !route.retired {
			s.recordLocked(route, a, delay)
		}
		if failure.WrongEndpoint(err) {
			route.health = route.afterRejection(err, time.Now())
		}
		route.health = route.afterProbeEnd()
		s.notifyLocked()
	})
}

// recordLocked updates every route's health with the response to a probe. It requires mu.
func (s *Set) recordLocked(route *Route, a response, delay time.Duration) {
	route.health = route.afterProbeResponse(a)
	for _, other := range s.routes {
		other.health = other.afterOtherResponse(a, delay)
	}
	s.electedAt = later(s.electedAt, a.electedAt)
	if a.sent.After(s.first.sent) {
		s.first = a
	}
}

// probe retries a probe until a member responds. It fails if ctx is done first, or with a
// [failure.WrongEndpoint] error. A denial counts as a response, because etcd checks permissions and
// auth tokens only after it has confirmed quorum and caught up.
//
// Without an etcd leader, a probe waits inside etcd, which costs less than polling and reveals the
// end of an election immediately. If requireLeader is true, the first attempt is rejected instead,
// so that a request that times out can name the cause.
func (s *Set) probe(ctx context.Context, route *Route, sent time.Time, requireLeader bool) (response, error) {
	var a response
	for backoff := failure.MinBackoff; ctx.Err() == nil; backoff = min(2*backoff, failure.MaxBackoff) {
		attempt := ctx
		if requireLeader && backoff == failure.MinBackoff {
			attempt = clientv3.WithRequireLeader(ctx)
		}
		s.Sent()
		reply, err := s.config.Probe(attempt, route)
		switch err = failure.Error(err); {
		case failure.WrongEndpoint(err): // a retry would be rejected too
			return a, err
		case err == nil, ctx.Err() == nil && !failure.Classify(err).Transient:
			a.Reply, a.sent, a.arrived = reply, sent, time.Now()
			s.probed()
			return a, nil
		case errors.Is(err, rpctypes.ErrLeaderChanged):
			a.electedAt = time.Now()
		case errors.Is(err, rpctypes.ErrNoLeader):
			s.Failed(err)
		}
		syncutil.Sleep(ctx, backoff)
	}
	return a, ctx.Err()
}

// ProbesAreQuick reports whether a recent round of probes has had a response without a stall. If
// so, etcd is neither down nor working through a long burst of logins; see [burstRatio].
func (s *Set) ProbesAreQuick() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	recent := time.Since(s.first.arrived) < probeTimeout
	return recent && s.first.took() < usualStall
}

// patrol periodically follows changes of the endpoints, logs which members the client avoids, and
// probes those. It sends nothing while all members are healthy.
func (s *Set) patrol() {
	for {
		if syncutil.Sleep(s.config.Life, minRecheck); s.config.Life.Err() != nil {
			return
		}
		s.syncRoutes() // an error leaves the routes as they are
		if s.review(time.Now()) {
			s.sendRound(maxRoundInterval)
		}
	}
}

// review logs the members that the client has begun or ceased to avoid, tries spare connections to
// them, and reports whether it is time to probe them.
func (s *Set) review(now time.Time) (recheck bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	best := s.bestRankLocked()
	for _, route := range s.routes {
		recheck = recheck || route.recheckDue(s.lastRound, now)
		if route.spareDue(now) && !route.tryingSpare {
			recheck = true // the old connection must get its chance too
			s.startSpareLocked(route, probeTimeout)
		}
		switch rank := route.rank(); {
		case route.loggedAvoided && rank == healthy:
			route.loggedAvoided = false
			s.config.Log.Info("locker: using etcd member again", "member", route.endpoint)
		case !route.loggedAvoided && route.bad(now) && best < rank:
			route.loggedAvoided = true
			s.logAvoidedLocked(route)
		}
	}
	return recheck
}

// logAvoidedLocked logs that the client avoids a member, and why.
func (s *Set) logAvoidedLocked(route *Route) {
	log := func(cause string, err error) {
		args := []any{"member", route.endpoint, "cause", cause}
		if err != nil {
			args = append(args, "err", failure.Text(err))
		}
		s.config.Log.Info("locker: avoiding etcd member", args...)
	}

	switch route.rank() {
	case recovering:
		log("slow", nil)
	case unreachable: // asking gRPC runs the program's interceptors, so mu must not be held
		s.config.Tasks.Go(func() { log("unreachable", route.connectionError()) })
	default:
		log("unresponsive", route.rejection)
	}
}

// Drain waits for the probes that are in flight. It should precede the end of the Set's life, which
// cancels them, because etcd before 3.7 counts a canceled probe as a failed RPC. Drain gives up
// when ctx is done, or when the probes have taken longer than a healthy member would need.
func (s *Set) Drain(ctx context.Context) {
	delay := s.Delay()
	var end time.Time
	s.mu.Lock()
	for _, route := range s.routes {
		if route.pending > 0 {
			end = later(end, later(route.silentSince, route.partialSince).Add(max(minTolerance, delay, route.travelTime())))
		}
	}
	s.mu.Unlock()
	ctx, cancel := context.WithDeadline(ctx, end)
	defer cancel()
	s.await(ctx, func() bool {
		return !slices.ContainsFunc(s.routes, func(route *Route) bool { return route.pending > 0 })
	})
}
