package member

import (
	"context"
	"log/slog"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// slowConnect is how long a message waits for a connection before the client probes.
const slowConnect = unknownLatency

// Config configures a [Set].
type Config struct {
	// The Set's goroutines run in Tasks. They exit, and close its connections, when Life is done.
	Life  context.Context
	Tasks *syncutil.Group
	Log   *slog.Logger

	// Endpoints returns the current endpoints, of which there is at least one.
	Endpoints func() []string

	// Dial starts to connect to an endpoint, without blocking. spare reports whether the connection
	// is meant to replace one that doesn't respond.
	Dial func(endpoint string, spare bool) (Connection, error)

	// Probe sends a linearizable read. It must return when ctx is done.
	Probe func(ctx context.Context, route *Route) (Reply, error)

	// Term returns the highest Raft term in any response, or 0.
	Term func() uint64

	// OnReconnect, if it isn't nil, is called when a route connects, unless that is its first try
	// and the Set is new. Another server may be listening at the endpoint by then.
	OnReconnect func(*Route)

	// LogsIn reports that requests carry an auth token, which a member forgets if it isn't used.
	LogsIn bool
}

// A Reply is what the response to a probe reveals. Its fields are 0 if they are unknown.
type Reply struct {
	Member uint64 // the ID of the member that responded
	Term   uint64 // its Raft term
}

// A Set has a route to each endpoint. It is safe for concurrent use.
type Set struct {
	config Config

	responseTracker // guards itself; embedded, so that its exported methods are Set's

	requests atomic.Int64 // calls to CountSent
	resends  atomic.Int64 // calls to CountResent

	mu      sync.Mutex    // guards the fields below, and some fields of Route
	changed chan struct{} // closed and replaced when a route's health changes
	routes  []*Route      // never empty, and in random order

	firstResponse response  // as in evidence
	electedAt     time.Time // as in evidence
	lastRound     time.Time // when probes were last sent
	awaitingStall bool      // [Set.awaitStall] is running
	redialedAt    time.Time // when [Set.Redial] last took effect
}

// NewSet returns a Set that has no routes until [Set.Start] is called.
func NewSet(config Config) *Set { return &Set{config: config, changed: make(chan struct{})} }

// Start starts to connect to each endpoint. If it fails, the Set must not be used.
func (s *Set) Start() error {
	s.config.Tasks.Go(s.patrol)
	return s.syncRoutes()
}

// Tried lists the routes on which a message has had no success, most recent last.
type Tried []*Route

// With returns a copy of the list that ends with the given route. It omits closed routes.
func (t Tried) With(route *Route) Tried {
	others := slices.DeleteFunc(slices.Clone(t), func(r *Route) bool {
		return r == route || r.life.Err() != nil
	})
	return append(others, route)
}

// recency returns 0 if the route isn't in the list, and a higher number the later it was tried.
func (t Tried) recency(route *Route) int { return 1 + slices.Index(t, route) }

// Pick returns the route for a message of the given kind. Like gRPC, it waits while no route is
// connected and some are still connecting. Among routes of equal rank, it prefers those that the
// message hasn't tried.
func (s *Set) Pick(ctx context.Context, kind Kind, tried Tried) (*Route, error) {
	route, changed, needsRound := s.pick(kind, tried)
	if needsRound { // to remind unused members of the auth token
		s.sendRound(defaultLimit)
	}

	var slow <-chan time.Time
	for route == nil {
		if slow == nil {
			slow = time.After(slowConnect)
		}
		select {
		case <-changed:
		case <-slow:
			// The only endpoint may be a load balancer that has picked a hung member. A round
			// without a response leads to a spare connection.
			s.sendRound(defaultLimit)
			slow = nil // restarts the timer
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}

		route, changed, _ = s.pick(kind, tried)
	}
	return route, nil
}

// pick returns the best route or, if that is still connecting, a channel to wait on. It also
// reports whether the auth token needs a round of probes to stay valid.
func (s *Set) pick(kind Kind, tried Tried) (best *Route, changed <-chan struct{}, needsRound bool) {
	now := time.Now()
	s.mu.Lock()
	defer s.mu.Unlock()

	fastest := s.fastestLocked()
	var bestCandidate candidate
	for _, route := range s.routes {
		var c candidate
		switch {
		case kind.IsLogin():
			// A burst needs every member's CPU, so a random cost replaces the route's latency.
			random := rand.N(time.Second) // only the order matters, not the range
			c = route.loginCandidate(tried.recency(route), random)
			route.usedAt = now // every member learns the new auth token, so none needs a reminder
		case s.config.LogsIn: // requests carry an auth token
			due := route.reminderDue(fastest, now)
			c = route.candidate(tried.recency(route), due, now)
			if due == remindByProbe {
				needsRound = true
			}
		default:
			c = route.candidate(tried.recency(route), noReminder, now)
		}

		if best == nil || c.betterThan(bestCandidate) {
			best = route
			bestCandidate = c
		}
	}

	if bestCandidate.rank == connecting {
		return nil, s.changed, false
	}
	s.markPickedLocked(best, now)
	return best, nil, needsRound
}

// markPickedLocked records that a message takes the given route and bypasses the others.
func (s *Set) markPickedLocked(picked *Route, now time.Time) {
	for _, route := range s.routes {
		route.bypassedFor += picked.latency
	}
	picked.bypassedFor = 0
	picked.usedAt = now
}

// Measure records how long a request took on a route.
func (s *Set) Measure(route *Route, took time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	route.speed = route.afterRequest(took)
}

// Penalize records that a request failed on a route, which makes the route less attractive.
func (s *Set) Penalize(route *Route) {
	s.mu.Lock()
	defer s.mu.Unlock()
	route.speed = route.afterFailure()
}

// Superseded reports whether streams should leave a route, and whether a much nearer one is
// healthy.
func (s *Set) Superseded(route *Route) (bad, distant bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	bad = route.superseded(s.bestRankLocked(), time.Now())
	distant = route.distant(s.fastestLocked())
	return bad, distant
}

// bestRankLocked returns the best rank of any route.
func (s *Set) bestRankLocked() rank {
	best := unreachable
	for _, route := range s.routes {
		best = min(best, route.rank())
	}
	return best
}

// fastestLocked returns the lowest latency of any healthy route.
func (s *Set) fastestLocked() time.Duration {
	fastest := probeTimeout // without such a route, no other counts as distant
	for _, route := range s.routes {
		if route.rank() == healthy && route.latency > 0 {
			fastest = min(fastest, route.latency)
		}
	}
	return fastest
}

// notifyLocked wakes everything that waits for a route or for evidence.
func (s *Set) notifyLocked() {
	close(s.changed)
	s.changed = make(chan struct{})
}

// await blocks until the ready function returns true or ctx is done, and reports whether it was the
// former. It calls the function with mu held.
func (s *Set) await(ctx context.Context, ready func() bool) bool {
	for {
		s.mu.Lock()
		isReady := ready()
		changed := s.changed
		s.mu.Unlock()
		if isReady {
			return true
		}

		select {
		case <-changed:
		case <-ctx.Done():
			return false
		}
	}
}

// CountSent counts a message for [Set.Stats].
func (s *Set) CountSent() { s.requests.Add(1) }

// CountResent records that a message counted by [Set.CountSent] repeats one that is still in
// flight.
func (s *Set) CountResent() { s.resends.Add(1) }

// Stats returns the number of messages, including probes, and how many of them were resends.
func (s *Set) Stats() (requests, resends int64) { return s.requests.Load(), s.resends.Load() }
