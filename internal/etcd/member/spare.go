package member

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// maxTurns is how often the client tries again during one stall. If each connection through a load
// balancer reaches a hung member one time in three, all turns fail one time in 729.
const maxTurns = 6

// awaitStall runs from the start of a round until any member responds or the probes time out. If
// that takes longer than the stall, the client's connections may be dead, or waiting out TCP's
// backoff after dropped packets. awaitStall then tries the routes in turn, nearest first and half a
// stall apart.
func (s *Set) awaitStall(began time.Time, stall time.Duration) {
	end := began.Add(probeTimeout)
	responded := func(within time.Duration) bool {
		ctx, cancel := context.WithTimeout(s.config.Life, within)
		defer cancel()
		return s.await(ctx, func() bool { return !s.first.arrived.Before(began) }) || s.config.Life.Err() != nil
	}
	for turn, wait := 1, stall; !responded(wait) && time.Now().Before(end); turn++ {
		if wait = min(stall/2, time.Until(end)); turn == maxTurns {
			wait = time.Until(end)
		}
		s.Redial()
		s.tryAgain(turn, wait)
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.stalling = false
}

// tryAgain probes one of the silent routes again, over a spare connection if that may help. The
// next turn comes after the given time.
//
// An endpoint may be a load balancer that picks a member for each connection, so a spare that
// hasn't connected by the route's next turn makes room for another. A client with several endpoints
// opens none if etcd has never responded, because its connections are then still new.
func (s *Set) tryAgain(turn int, next time.Duration) {
	fresh := !s.hasResponded()
	s.mu.Lock()
	defer s.mu.Unlock()
	single := len(s.routes) == 1
	silent := slices.DeleteFunc(slices.Clone(s.routes), func(route *Route) bool { return route.silentSince.IsZero() || route.rank() == unreachable && !single })
	if len(silent) == 0 {
		return
	}
	slices.SortStableFunc(silent, byTravelTimeLocked)
	switch route := silent[(turn-1)%len(silent)]; {
	case single:
		s.startSpareLocked(route, next)
	case !route.tryingSpare && !fresh && turn+len(silent) <= maxTurns:
		s.startSpareLocked(route, next*time.Duration(len(silent))-minOverdue)
	case !route.tryingSpare && !fresh:
		s.startSpareLocked(route, probeTimeout)
	case route.state == connectivity.Ready && turn == maxTurns: // finds out whether there is a leader
		s.startProbeLocked(route, time.Now(), true)
	}
}

// startSpareLocked calls [Set.trySpare] in the background. It requires mu.
func (s *Set) startSpareLocked(old *Route, within time.Duration) {
	began := time.Now()
	old.tryingSpare = s.config.Tasks.Go(func() {
		spare, err := s.open(old.endpoint, true)
		if err == nil && !s.trySpare(old, spare, began, within) {
			spare.close()
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		old.tryingSpare = false
	})
}

// trySpare replaces a route with a spare connection, and reports whether it did. The spare must
// connect within the given time, and respond a whole tolerance before the route does.
func (s *Set) trySpare(old, spare *Route, began time.Time, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(old.life, probeTimeout)
	defer cancel()
	connecting, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	unneeded := func() bool { return old.retired || !old.latest.arrived.Before(began) }
	var giveUp bool
	if !s.await(connecting, func() bool { giveUp = unneeded(); return giveUp || spare.state == connectivity.Ready }) || giveUp {
		return false
	}
	a, err := s.probe(ctx, spare, time.Now(), true) // the time that it took to connect isn't latency
	if err != nil {
		return false
	}
	delay := s.Delay()
	syncutil.Sleep(old.life, min(tolerance(response{}, delay), usualStall))

	s.mu.Lock()
	defer s.mu.Unlock()
	if unneeded() || old.rank() == silent && a.took() > old.travelTime()+minTolerance { // the member was at fault
		return false
	}
	spare.speed, spare.loggedAvoided = old.speed, old.loggedAvoided
	s.routes[slices.Index(s.routes, old)] = spare
	s.recordLocked(spare, a, delay)
	s.retireLocked(old)
	s.config.Log.Info("locker: replaced an unresponsive connection", "member", old.endpoint)
	for _, other := range s.routes { // their connections are probably dead too
		if other.rank() == silent && !other.tryingSpare && other.silentSince.Equal(old.silentSince) {
			s.startSpareLocked(other, probeTimeout)
		}
	}
	return true
}
