package member

import (
	"cmp"
	"time"
)

const (
	// A normal response moves the average by 1/smoothing of the difference. That is slow, because
	// the etcd leader's advantage can be much smaller than the noise.
	smoothing = 16

	// A latency is an outlier if it is this many times higher or lower than the usual one.
	outlierRatio = 2

	// A slow outlier adds 1/spikeSmoothing of its time to the average. maxSpike caps that time, as
	// a multiple of the usual latency, so that a request that waited for an election counts little.
	spikeSmoothing = 8
	maxSpike       = 4

	// travelRoundTrips is how many of a route's quickest round trips a message may take without
	// being slow.
	travelRoundTrips = 2

	// Under load, trying a slower route adds at most 1/explorationRatio to the time that requests
	// take.
	explorationRatio = 128

	// forgetAfter is how long a slow spell, or a pause of the client, counts against a route.
	forgetAfter = 30 * time.Second

	// A member forgets an auth token that it doesn't see for a while, by default authTokenTTL, and
	// a failover would then cause a burst of logins. So a near member gets a request once it has
	// been unused for remindNearAfter, and a distant one gets a probe after remindFarAfter.
	authTokenTTL    = 5 * time.Minute
	remindNearAfter = 5 * time.Second
	remindFarAfter  = time.Minute
)

// A speed is how quickly a route has responded to the client's own requests. Preferring the fastest
// route finds the nearest member or, at equal distances, the etcd leader, without asking for it.
type speed struct {
	latency     time.Duration // moving average; 0 until the first response
	minLatency  time.Duration // the lowest latency seen; 0 until the first response
	usedAt      time.Time     // when the route was last picked, or the client last logged in
	bypassedFor time.Duration // the time that requests have spent elsewhere since it was picked
}

// afterRequest returns the speed after a request has taken the given time. The average moves
// slowly, but follows responses that are far slower or faster than usual within a few requests.
func (s speed) afterRequest(took time.Duration) speed {
	s = s.afterProbe(took) // a request reveals all that a probe does

	maxNormal := outlierRatio * s.latency
	if took > maxNormal+jitter {
		// The cap makes a request that waited for an election count little.
		spike := min(took, maxSpike*(s.latency+jitter))
		s.latency += spike / spikeSmoothing
	} else {
		sample := min(took, maxNormal)
		s.latency += (sample - s.latency) / smoothing
	}

	// A fast outlier shows that a slow spell is over. The average must not reach 0, which means
	// that there has been no response.
	ceiling := outlierRatio * max(took, time.Nanosecond)
	s.latency = min(s.latency, ceiling)
	return s
}

// afterFailure returns the speed after a request has failed. The failure counts as a slow outlier,
// or the client would keep preferring a member that rejects everything.
func (s speed) afterFailure() speed {
	if s.latency <= 0 {
		return s // a failure must not pass for the first measurement
	}
	return s.afterRequest(outlierRatio * (s.latency + jitter))
}

// afterProbe returns the speed after a probe has taken the given time. A probe is cheaper than a
// request, so it sets the latency only if there is nothing better.
func (s speed) afterProbe(took time.Duration) speed {
	took = max(took, time.Nanosecond) // 0 means that there has been no response

	if s.latency == 0 {
		s.latency = took
	}
	if s.minLatency == 0 || took < s.minLatency {
		s.minLatency = took
	}
	return s
}

// travelTime returns how long a message may simply be on its way to the member and back.
func (s speed) travelTime() time.Duration {
	if s.minLatency == 0 {
		return unknownLatency
	}
	return travelRoundTrips * s.minLatency
}

// quickLatency returns the latency below which a response shows that the member isn't overloaded.
func (s speed) quickLatency() time.Duration { return s.minLatency + throttlePeriod }

// distant reports whether the route is much slower than the given latency, even at its best.
func (s speed) distant(than time.Duration) bool { return s.minLatency > outlierRatio*than+jitter }

// cost orders routes of equal rank, lowest first. It is the route's latency, less two discounts
// that grow while the route isn't used, so that the client measures it again.
func (s speed) cost(now time.Time) time.Duration {
	latency := cmp.Or(s.latency, unknownLatency)

	// The more time requests have spent on other routes, the less one slow request matters.
	exploration := s.bypassedFor / explorationRatio

	// Whatever the latency exceeds the route's best by fades linearly.
	excess := s.latency - s.minLatency
	unused := min(now.Sub(s.usedAt), forgetAfter)
	forgotten := time.Duration(float64(excess) * unused.Seconds() / forgetAfter.Seconds())

	return latency - exploration - forgotten
}

// A reminder is what a member needs so that it doesn't forget the auth token.
type reminder int

const (
	noReminder reminder = iota
	remindByRequest
	remindByProbe
)

// reminderDue returns the reminder that the member needs now. fastest is the lowest latency of any
// healthy route.
func (h *health) reminderDue(fastest time.Duration, now time.Time) reminder {
	if h.rank() != healthy || h.minLatency == 0 {
		return noReminder // the member is avoided, or has never responded
	}

	unused := now.Sub(later(h.usedAt, h.lastResponse.sent))
	isNear := h.minLatency <= fastest+jitter
	switch {
	case isNear && unused >= remindNearAfter:
		return remindByRequest // costs the caller almost nothing
	case unused >= authTokenTTL:
		return noReminder // it has probably forgotten the auth token already
	case unused >= remindFarAfter && h.pendingProbes == 0: // a pending probe is a reminder too
		return remindByProbe
	default:
		return noReminder
	}
}

// A candidate is a route that a message could take.
type candidate struct {
	rank  rank
	tried int           // 0 if the message hasn't tried the route; higher if more recently
	cost  time.Duration // see [speed.cost]
}

// candidate rates the route for a message other than a login.
func (h *health) candidate(tried int, due reminder, now time.Time) candidate {
	cost := h.cost(now)
	if due == remindByRequest {
		// A negative cost puts the route first, starting with the one that has been unused longest.
		cost = h.usedAt.Sub(now)
	}
	return candidate{rank: h.rank(), tried: tried, cost: cost}
}

// loginCandidate rates the route for a login. A burst of logins needs every member's CPU, so a
// random value takes the place of the route's speed.
func (h *health) loginCandidate(tried int, random time.Duration) candidate {
	return candidate{rank: h.rank(), tried: tried, cost: random}
}

func (a candidate) betterThan(b candidate) bool {
	if a.rank != b.rank {
		return a.rank < b.rank
	}
	if a.tried != b.tried {
		return a.tried < b.tried
	}
	return a.cost < b.cost
}
