package member

import (
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/connectivity"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

const (
	ms    = time.Millisecond
	never = time.Duration(-1)
)

// start is when the message under test is sent. All other times are relative to it.
var start = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC)

func at(d time.Duration) time.Time { return start.Add(d) }

// A scene is what has happened around one message, which took route 0. It feeds the same functions
// as a running Set.
type scene struct {
	Set
	message Message
	delay   time.Duration
	term    uint64 // known when the message was sent
}

func newScene(routes int, kind Kind, limit time.Duration) *scene {
	s := &scene{
		message: Message{Kind: kind, Sent: start, Limit: limit},
		delay:   minOverdue,
		term:    1,
	}

	for range routes {
		route := &Route{}
		route.state = connectivity.Ready
		route.speed = route.afterRequest(ms)
		s.routes = append(s.routes, route)
	}
	return s
}

// round sends a round of probes at the given time.
func (s *scene) round(sent time.Duration) {
	best := s.bestRankLocked()
	onlyRoute := len(s.routes) == 1
	for _, route := range s.routes {
		due := route.probesDue(onlyRoute, best)
		route.health = route.afterProbesSent(due, at(sent))
	}
}

// respond delivers the response to a probe.
func (s *scene) respond(routeIndex int, sent, arrived time.Duration, r Reply) {
	route := s.routes[routeIndex]
	s.recordLocked(route, response{Reply: r, sent: at(sent), arrived: at(arrived)}, s.delay)
	route.health = route.afterProbeEnd()
}

// probe sends a round, to which the given routes respond after the same time, in Raft term 1.
func (s *scene) probe(sent, took time.Duration, routes ...int) {
	s.round(sent)
	for _, i := range routes {
		s.respond(i, sent, sent+took, Reply{Member: uint64(1 + i), Term: 1})
	}
}

// resendAt returns when the message is resent, or never.
func (s *scene) resendAt() time.Duration {
	own := s.routes[0]
	v := evidence{
		route:          own.health,
		hasBetterRoute: s.bestRankLocked() < own.rank(),
		onlyRoute:      len(s.routes) == 1,
		firstResponse:  s.firstResponse,
		electedAt:      s.electedAt,
		delay:          s.delay,
		overdue:        overdue(s.message, own.minLatency, s.delay),
		termWhenSent:   s.term,
		term:           max(s.term, s.firstResponse.Term),
	}

	resendAt, _ := v.resendAt(s.message)
	if resendAt.IsZero() {
		return never
	}
	return resendAt.Sub(start)
}

// Each row gives the time at which a message is resent, and whether new messages avoid its route.
func TestRules(t *testing.T) {
	const (
		timeout  = 5 * time.Second
		backstop = (timeout + minOverdue) / 2
	)

	// These return the events that several rows share. A Raft term or member ID of 0 stands for a
	// denied probe, whose response has no header.
	hung := func(sent time.Duration) func(*scene) {
		return func(s *scene) { s.probe(sent, ms, 1, 2) }
	}
	quick := func(sent time.Duration) func(*scene) {
		return func(s *scene) { s.probe(sent, ms, 0, 1, 2) }
	}
	inState := func(state connectivity.State) func(*scene) {
		return func(s *scene) { s.routes[0].state = state }
	}
	disconnectedAt := func(d time.Duration) func(*scene) {
		return func(s *scene) { s.routes[0].health = s.routes[0].afterState(connectivity.Idle, at(d)) }
	}
	election := func(sent time.Duration, term uint64) func(*scene) {
		return func(s *scene) {
			s.round(sent)
			s.respond(0, sent, 1500*ms, Reply{Term: term})
			s.respond(1, sent, 1500*ms, Reply{Term: term})
		}
	}
	behindProxy := func(sent time.Duration, members ...uint64) func(*scene) {
		return func(s *scene) {
			s.round(sent)
			for _, id := range members {
				s.respond(0, sent, sent+ms, Reply{Member: id, Term: min(id, 1)})
			}
		}
	}

	for _, row := range []struct {
		name    string
		routes  int
		kind    Kind
		limit   time.Duration
		events  func(*scene)
		resend  time.Duration
		avoided bool
	}{
		{"healthy cluster: no probe has been sent", 3, Request, timeout, func(*scene) {}, never, false},
		{"member frozen or partitioned", 3, Request, timeout, hung(25 * ms), 126 * ms, true},
		{"member frozen, short deadline", 3, Request, 60 * ms, hung(25 * ms), 41 * ms, true},
		{"member frozen in a slow cluster", 3, Request, timeout, func(s *scene) {
			s.delay = time.Second
			s.probe(time.Second, 250*ms, 1, 2)
		}, 2250 * ms, true},
		{"member reconnecting or draining", 3, Request, timeout, inState(connectivity.Connecting), 100 * ms, true},
		{"connection is being recycled", 3, Request, timeout, disconnectedAt(2 * time.Second), 2100 * ms, true},
		{"member reconnecting, short deadline", 3, Request, 200 * ms, inState(connectivity.Connecting), 50 * ms, true},
		{"member down, and gRPC waits for it", 3, Request, timeout, inState(connectivity.TransientFailure), 100 * ms, true},
		{"only member reconnecting", 1, Request, timeout, inState(connectivity.Connecting), never, false},
		{"member far away", 3, Request, timeout, func(s *scene) {
			s.routes[0].minLatency = 300 * ms
			s.probe(25*ms, ms, 1, 2)
		}, 600 * ms, true},
		{"member slower than the others within the tolerance", 3, Request, timeout, func(s *scene) {
			s.probe(25*ms, ms, 1, 2)
			s.respond(0, 25*ms, 115*ms, Reply{Member: 1, Term: 1})
		}, backstop, false},
		{"member slow, and the others no better", 2, Request, timeout, func(s *scene) {
			s.probe(25*ms, ms, 1)
			s.routes[1].state = connectivity.TransientFailure
		}, never, false},

		{"overload or slow disks", 3, Request, timeout, func(s *scene) { s.probe(25*ms, 1500*ms, 0, 1, 2) }, 6 * time.Second, false},
		{"overload with one endpoint", 1, Request, timeout, func(s *scene) { s.probe(25*ms, 1500*ms, 0, 0, 0) }, 6 * time.Second, false},
		{"slow writes but quick reads", 3, Request, timeout, func(s *scene) {
			s.delay = 8 * time.Second
			quick(25 * ms)(s)
		}, 8 * time.Second, false},
		{"request dropped", 3, Request, timeout, quick(25 * ms), backstop, false},
		{"first request dropped by an election that has just ended", 3, Request, timeout, func(s *scene) {
			s.term = 0
			quick(500 * ms)(s)
		}, time.Second, false},
		{"first request on a partitioned leader: the probes waited for the election", 3, Request, timeout, func(s *scene) {
			s.term = 0
			s.probe(500*ms, 900*ms, 1, 2)
		}, 1500 * ms, true},
		{"first request in a slow cluster, on its slowest member", 3, Request, timeout, func(s *scene) {
			s.term = 0
			s.probe(500*ms, 200*ms, 1, 2)
		}, time.Second, true},
		{"request dropped by the only member", 1, Request, timeout, behindProxy(25*ms, 1, 1, 1), backstop, false},
		{"request dropped twice", 3, Request, timeout, func(s *scene) {
			s.message.Backstopped = true
			quick(25 * ms)(s)
		}, never, false},

		{"no quorum, or packets dropped", 3, Request, timeout, func(s *scene) { s.round(25 * ms) }, never, false},
		{"election", 3, Request, timeout, election(25*ms, 2), 25 * ms, false},
		{"election after three resends", 3, Request, timeout, func(s *scene) {
			s.message.Resends = 3
			election(25*ms, 2)(s)
		}, 200 * ms, false},
		{"election that only the first response reveals", 3, Request, timeout, func(s *scene) {
			s.round(25 * ms)
			s.recordLocked(s.routes[1], response{sent: at(25 * ms), electedAt: at(30 * ms), arrived: at(40 * ms)}, s.delay)
			s.respond(0, 25*ms, 41*ms, Reply{})
		}, 25 * ms, false},
		{"election, probes denied", 3, Request, timeout, election(25*ms, 0), 25 * ms, false},
		{"long silence without an election", 3, Request, timeout, election(25*ms, 1), 5900 * ms, false},

		{"member frozen behind a proxy", 1, Request, timeout, behindProxy(25*ms, 1, 1), 126 * ms, false},
		{"member has been frozen behind a proxy for a while", 1, Request, timeout, behindProxy(-time.Second, 1, 1), 25 * ms, false},
		{"leader frozen behind a proxy: the last probes waited for the election", 1, Request, timeout, func(s *scene) {
			s.probe(-2*time.Second, time.Second, 0, 0)
		}, never, false},
		{"leader frozen behind a proxy: the next probes are quick", 1, Request, timeout, func(s *scene) {
			s.probe(-2*time.Second, time.Second, 0, 0)
			s.probe(25*ms, ms, 0, 0)
		}, 25 * ms, false},
		{"proxy whose probes miss the frozen member", 1, Request, timeout, behindProxy(25*ms, 1, 2, 1), 125 * ms, false},
		{"proxy, second resend", 1, Request, timeout, func(s *scene) {
			s.message.Resends = 1
			behindProxy(25*ms, 1, 2, 1)(s)
		}, 225 * ms, false},
		{"member was replaced behind a connection that stayed open", 1, Request, timeout, func(s *scene) {
			behindProxy(-time.Hour, 1, 1, 1)(s)
			for age := 4 * time.Minute; age > 0; age -= time.Minute {
				behindProxy(-age, 2, 2, 2)(s)
			}
			behindProxy(25*ms, 2, 2, 2)(s)
		}, backstop, false},
		{"one endpoint, probes denied", 1, Request, timeout, behindProxy(25*ms, 0, 0, 0), 125 * ms, false},

		{"follower cannot forward a lookup", 3, Lookup, timeout, quick(25 * ms), 125 * ms, false},
		{"keepalive: only the timer applies while its member responds", 3, Keepalive, timeout / 2, quick(312 * ms), never, false},
		{"keepalive: election", 3, Keepalive, timeout / 2, election(312*ms, 2), 25 * ms, false},
		{"watch stream is stuck", 3, Watch, timeout, quick(400 * ms), 25 * ms, false},

		{"login: dropped by an election that no probe shows", 3, Login, timeout, quick(250 * ms), 2500 * ms, false},
		{"login: dropped twice", 3, Login, timeout, func(s *scene) {
			s.message.Backstopped = true
			quick(250 * ms)(s)
		}, never, false},
		{"login: dropped twice, a minute later", 3, Login, timeout, func(s *scene) {
			s.message.Backstopped = true
			quick(time.Minute)(s)
		}, time.Minute + ms, false},
		{"login: burst that lasts for minutes", 3, Login, timeout, func(s *scene) {
			s.message.Backstopped = true
			s.probe(2*time.Minute, time.Second, 0, 1, 2)
		}, never, false},
		{"login: long burst in which one probe is quick", 3, Login, timeout, func(s *scene) {
			s.message.Backstopped = true
			s.probe(90*time.Second, time.Second, 0, 1, 2)
			quick(2 * time.Minute)(s)
		}, never, false},
		{"login: long burst in which probes time out", 3, Login, timeout, func(s *scene) {
			s.message.Backstopped = true
			s.round(90 * time.Second)
			for _, route := range s.routes {
				route.health = route.afterProbeEnd()
			}
			quick(2 * time.Minute)(s)
		}, never, false},
		{"login: dropped, with a long timeout", 3, Login, time.Hour, quick(time.Minute), time.Minute + ms, false},
		{"login: burst that slows every probe", 3, Login, timeout, func(s *scene) {
			s.probe(250*ms, 1500*ms, 0, 1, 2)
			s.probe(2*time.Second, 500*ms, 0, 1, 2)
		}, 8 * time.Second, false},
		{"login: burst in which the etcd leader responds first", 3, Login, timeout, func(s *scene) { s.probe(250*ms, 300*ms, 1) }, 2550 * ms, true},
		{"login: member frozen", 3, Login, timeout, hung(250 * ms), 1250 * ms, true},
		{"login: member reconnecting or draining", 3, Login, timeout, inState(connectivity.Connecting), time.Second, true},
		{"login: connection is being recycled", 3, Login, timeout, disconnectedAt(2 * time.Second), 3 * time.Second, true},
		{"login: member frozen, 5 s TTL", 3, Login, timeout / 2, hung(250 * ms), 875 * ms, true},
		{"login: election, before a quick probe", 3, Login, timeout, election(250*ms, 0), 20 * time.Second, false},
		{"login: election that other readers hide", 3, Login, timeout, func(s *scene) {
			election(250*ms, 0)(s)
			s.probe(2*time.Second, ms, 0, 1)
		}, 2500 * ms, false},
		{"login: leadership transfer", 3, Login, timeout, func(s *scene) {
			s.round(250 * ms)
			s.respond(0, 250*ms, 251*ms, Reply{Term: 2})
		}, 476 * ms, false},
		{"login: dropped with one endpoint", 1, Login, timeout, behindProxy(250*ms, 0, 0, 0), 2500 * ms, false},
		{"login: member frozen behind a proxy", 1, Login, timeout, behindProxy(250*ms, 0, 0), 351 * ms, false},
		{"login: member frozen on a round-robin connection", 1, RoundRobinLogin, timeout, behindProxy(250*ms, 0, 0), 1251 * ms, false},
	} {
		t.Run(row.name, func(t *testing.T) {
			s := newScene(row.routes, row.kind, row.limit)
			row.events(s)

			assert.Equal(t, row.resend, s.resendAt())
			assert.Equal(t, row.avoided, s.bestRankLocked() < s.routes[0].rank())
		})
	}
}

// Each row gives how late a member responds to successive rounds, and its state afterward.
func TestReadmission(t *testing.T) {
	const timely, late, veryLate = 50 * ms, 300 * ms, 2 * time.Second
	for _, row := range []struct {
		name         string
		responses    []time.Duration
		avoided, bad bool
	}{
		{"within the tolerance", []time.Duration{timely}, false, false},
		{"one lost packet", []time.Duration{late}, true, false},
		{"after one lost packet", []time.Duration{late, timely}, false, false},
		{"slow member", []time.Duration{late, late}, true, true},
		{"frozen for a while", []time.Duration{veryLate}, true, true},
		{"recovering", []time.Duration{veryLate, timely, timely}, true, false},
		{"recovered", []time.Duration{veryLate, timely, timely, timely}, false, false},
		{"flapping", []time.Duration{veryLate, timely, timely, late, timely}, true, true},
	} {
		t.Run(row.name, func(t *testing.T) {
			s := newScene(2, Request, time.Second)
			var now time.Duration
			for _, took := range row.responses {
				s.probe(now, ms, 1)
				s.respond(0, now, now+took, Reply{})
				now += minRecheck
			}

			route := s.routes[0]
			assert.Equal(t, row.avoided, route.rank() != healthy, "avoided")
			assert.Equal(t, row.avoided, route.superseded(s.bestRankLocked(), at(now)), "streams move")
			assert.Equal(t, row.avoided, route.recheckDue(at(now-minRecheck), at(now)), "probed again")
			assert.Equal(t, row.bad, route.bad(at(now)), "logged")
		})
	}
}

// A stream stays on a slow member while no other is healthy, because a new stream would do no
// better.
func TestSuperseded_NeedsAHealthyRoute(t *testing.T) {
	s := newScene(2, Watch, time.Second)
	s.probe(0, ms, 1)
	s.respond(0, 0, 2*time.Second, Reply{})
	leaves := func() bool { return s.routes[0].superseded(s.bestRankLocked(), at(2*time.Second)) }
	require.True(t, leaves())

	s.routes[1].state = connectivity.TransientFailure
	require.False(t, leaves())
}

// The time between probes of a hung member grows, but only up to maxRecheck.
func TestRecheckDue_AfterALongHang(t *testing.T) {
	s := newScene(2, Request, time.Second)
	s.probe(0, ms, 1)
	require.False(t, s.routes[0].recheckDue(at(time.Hour), at(time.Hour+maxRecheck-1)))
	require.True(t, s.routes[0].recheckDue(at(time.Hour), at(time.Hour+maxRecheck)))
}

func TestOverdue(t *testing.T) {
	const timeout = 5 * time.Second
	for _, row := range []struct {
		name                  string
		message               Message
		distance, delay, want time.Duration
	}{
		{"fast network", Message{Limit: timeout}, ms, minOverdue, 25 * ms},
		{"first request", Message{Limit: timeout}, 0, unknownLatency, 500 * ms},
		{"first request, short deadline", Message{Limit: 200 * ms}, 0, unknownLatency, 50 * ms},
		{"distant member", Message{Limit: timeout}, 160 * ms, minOverdue, 320 * ms},
		{"distant member, short deadline", Message{Limit: 200 * ms}, 160 * ms, minOverdue, 320 * ms},
		{"slow cluster", Message{Limit: timeout}, ms, 8 * time.Second, 1250 * ms},
		{"stalled start", Message{Limit: timeout}, 3 * time.Second, 6 * time.Second, 2500 * ms},
		{"login", Message{Kind: Login, Limit: timeout}, ms, minOverdue, 250 * ms},
		{"login in a slow cluster", Message{Kind: Login, Limit: 1600 * ms}, ms, 8 * time.Second, 325 * ms},
		{"keepalive", Message{Kind: Keepalive, Limit: 8 * time.Second}, ms, minOverdue, time.Second},
		{"keepalive in a slow cluster", Message{Kind: Keepalive, Limit: 8 * time.Second}, ms, 8 * time.Second, 2 * time.Second},
		{"keepalive after a slow one", Message{Kind: Keepalive, Limit: 8 * time.Second, Previous: 2 * time.Second}, ms, minOverdue, 3 * time.Second},
		{"keepalive to a distant member", Message{Kind: Keepalive, Limit: time.Second}, 300 * ms, minOverdue, 450 * ms},
	} {
		assert.Equal(t, row.want, overdue(row.message, row.distance, row.delay), row.name)
	}
}

func TestGap(t *testing.T) {
	took := func(d time.Duration) response { return response{sent: start, arrived: at(d)} }
	assert.Equal(t, minOverdue/2, gap(took(ms), minOverdue, start), "fast network")
	assert.Equal(t, 400*ms, gap(took(50*ms), 200*ms, start), "CPU limit")
	assert.Equal(t, 400*ms, gap(took(2*time.Second), minOverdue, start), "election")
	assert.Equal(t, maxWait, gap(took(2*time.Second), 8*time.Second, start), "overload")
	assert.Zero(t, gap(took(2*time.Second), 8*time.Second, at(time.Minute)), "overload a minute ago")
}

// A member that is 40 ms away is no match for a near one for long, however slow that has been.
func TestCost_ForgetsASlowSpell(t *testing.T) {
	near := speed{usedAt: start}.afterRequest(ms)
	far := speed{usedAt: at(time.Minute)}.afterRequest(40 * ms)
	for range 10 {
		near = near.afterRequest(2 * time.Second)
	}

	require.Greater(t, near.cost(start), far.cost(at(time.Minute)))
	require.Less(t, near.cost(at(time.Minute)), far.cost(at(time.Minute)))
}

// A stream returns from a distant member once a near one is healthy, and as quick as it used to be.
func TestDistant(t *testing.T) {
	s := newScene(3, Watch, time.Second)
	near, zone, region := s.routes[0], s.routes[1], s.routes[2]
	zone.speed = speed{}.afterRequest(20 * ms)
	region.speed = speed{}.afterRequest(70 * ms)
	leaves := func(route *Route) bool { return route.distant(s.fastestLocked()) }
	require.True(t, leaves(region))
	require.False(t, leaves(zone))

	zone.strikes = 1
	near.latency = 30 * ms
	require.False(t, leaves(region))
	require.False(t, leaves(near))
}

func TestCandidates(t *testing.T) {
	ordered := []candidate{
		{rank: healthy, cost: ms},
		{rank: healthy, cost: 2 * ms},
		{rank: healthy, tried: 1, cost: ms},
		{rank: healthy, tried: 2},
		{rank: recovering},
		{rank: silent},
		{rank: connecting},
	}

	for i, a := range ordered {
		for j, b := range ordered {
			require.Equal(t, i < j, a.betterThan(b), "%v, %v", a, b)
		}
	}
}

func TestDurations(t *testing.T) {
	const (
		ttl     = 5 * time.Second  // a short one
		timeout = 5 * time.Second  // the default
		window  = ttl*2/3 - ttl/10 // from when a keepalive is due until the lease is lost
	)
	keepalive := Message{Kind: Keepalive, Limit: ttl / 2}
	due := overdue(keepalive, ms, minOverdue)
	stall := stall(keepalive.Limit, 0)

	for _, r := range []struct {
		shorter, longer time.Duration
		why             string
	}{
		{2 * overdue(keepalive, ms, time.Hour), window, "a keepalive must be able to try three members of a slow cluster"},
		{memetcd.ElectionTime + due, window, "a lease must survive a hung etcd leader"},
		{due + stall + (maxTurns-1)*stall/2 + minTolerance, window, "a lease must survive until the last spare connection"},
		{unknownLatency + usualStall + (maxTurns-1)*usualStall/2 + minTolerance, timeout, "so must a client's first request"},
		{memetcd.RequestTimeout, probeTimeout, "etcd must time out a probe before the client cancels it"},
		{maxRoundInterval, probeTimeout, "there must be no long gap between the probes during an outage"},
		{maxWait, minRecheck, "a recheck must not be held back by the round before it"},
	} {
		assert.Less(t, r.shorter, r.longer, r.why)
	}
}
