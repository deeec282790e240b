package member

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// turns is how often the client tries again during one stall. If each connection through a load
// balancer reaches a hung member one time in three, all turns fail one time in 729.
const turns = 6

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
		if wait = min(stall/2, time.Until(end)); turn == turns {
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
	silent := slices.DeleteFunc(slices.Clone(s.routes), func(on *Route) bool { return on.asked.IsZero() || on.rank() == unreachable && !single })
	if len(silent) == 0 {
		return
	}
	slices.SortStableFunc(silent, byReach)
	switch on := silent[(turn-1)%len(silent)]; {
	case single:
		s.startSpare(on, next)
	case !on.spared && !fresh && turn+len(silent) <= turns:
		s.startSpare(on, next*time.Duration(len(silent))-minOverdue)
	case !on.spared && !fresh:
		s.startSpare(on, probeTimeout)
	case on.state == connectivity.Ready && turn == turns: // finds out whether there is a leader
		s.startProbe(on, time.Now(), true)
	}
}

// startSpare calls [Set.trySpare] in the background. It requires mu.
func (s *Set) startSpare(old *Route, within time.Duration) {
	began := time.Now()
	old.spared = s.config.Tasks.Go(func() {
		spare, err := s.open(old.endpoint, true)
		if err == nil && !s.trySpare(old, spare, began, within) {
			spare.close()
		}
		s.mu.Lock()
		defer s.mu.Unlock()
		old.spared = false
	})
}

// trySpare replaces a route with a spare connection, and reports whether it did. The spare must
// connect within the given time, and respond a whole tolerance before the route does.
func (s *Set) trySpare(old, spare *Route, began time.Time, within time.Duration) bool {
	ctx, cancel := context.WithTimeout(old.life, probeTimeout)
	defer cancel()
	connecting, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	unneeded := func() bool { return old.retired || !old.answer.arrived.Before(began) }
	var giveUp bool
	if !s.await(connecting, func() bool { giveUp = unneeded(); return giveUp || spare.state == connectivity.Ready }) || giveUp {
		return false
	}
	a, err := s.probe(ctx, spare, time.Now(), true) // the time that it took to connect isn't latency
	if err != nil {
		return false
	}
	delay := s.Delay()
	syncutil.Sleep(old.life, min(tolerance(answer{}, delay), usualStall))

	s.mu.Lock()
	defer s.mu.Unlock()
	if unneeded() || old.rank() == silent && a.took() > old.reach()+minTolerance { // the member was at fault
		return false
	}
	spare.speed, spare.logged = old.speed, old.logged
	s.routes[slices.Index(s.routes, old)] = spare
	s.record(spare, a, delay)
	s.retire(old)
	s.config.Log.Info("locker: replaced an unresponsive connection", "member", old.endpoint)
	for _, other := range s.routes { // their connections are probably dead too
		if other.rank() == silent && !other.spared && other.asked.Equal(old.asked) {
			s.startSpare(other, probeTimeout)
		}
	}
	return true
}
