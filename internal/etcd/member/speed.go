package member

import (
	"cmp"
	"time"
)

const (
	// unknownLatency stands in for a latency that hasn't been measured.
	unknownLatency = 500 * time.Millisecond

	// A member forgets an auth token that it doesn't see for a while, by default authTokenTTL, and
	// a failover would then cause a burst of logins. So a near member gets a request once it has
	// been unused for remindNear, and a distant one gets a probe after remindFar.
	authTokenTTL = 5 * time.Minute
	remindNear   = 5 * time.Second
	remindFar    = time.Minute
)

// A speed is how quickly a route has responded to the client's own requests. Preferring the fastest
// route finds the nearest member or, at equal distances, the etcd leader, without asking for it.
type speed struct {
	latency    time.Duration // moving average; 0 until the first response
	minLatency time.Duration // the lowest latency seen; 0 until the first response
	usedAt     time.Time     // when the route was last picked, or the client last logged in
	bypassed   time.Duration // the time that requests have spent on other routes since then
}

// afterRequest returns the speed after a request has taken the given time. The average moves
// slowly, because the leader's advantage can be much smaller than the noise. It follows a response
// that is far slower or faster than usual within a few requests.
func (s speed) afterRequest(took time.Duration) speed {
	if s = s.afterProbe(took); took > 2*s.latency+minOverdue {
		s.latency += min(took, 4*(s.latency+minOverdue)) / 8
	} else {
		s.latency += (min(took, 2*s.latency) - s.latency) / 16
	}
	s.latency = min(s.latency, 2*max(took, 1))
	return s
}

// afterProbe returns the speed after a probe has taken the given time. A probe is cheaper than a
// request, so it sets the latency only if there is nothing better.
func (s speed) afterProbe(took time.Duration) speed {
	took = max(took, 1)
	s.latency, s.minLatency = cmp.Or(s.latency, took), min(cmp.Or(s.minLatency, took), took)
	return s
}

// travelTime returns how long a message may simply be on its way to the member and back.
func (s speed) travelTime() time.Duration { return cmp.Or(2*s.minLatency, unknownLatency) }

// distant reports whether the route is much slower than the given latency, even at its best.
func (s speed) distant(than time.Duration) bool { return s.minLatency > 2*than+minOverdue }

// cost orders routes of equal rank, lowest first. It falls while a route isn't used, so that the
// client measures that route again:
//
//   - Under load, trying a slower route adds at most 1/128 to the time that requests take.
//   - A slow spell, or a pause of the client, is forgotten within half a minute.
func (s speed) cost(now time.Time) time.Duration {
	const memory = 30 * time.Second
	unused := now.Sub(s.usedAt)
	forgotten := time.Duration(float64(s.latency-s.minLatency) * min(unused, memory).Seconds() / memory.Seconds())
	return cmp.Or(s.latency, unknownLatency) - s.bypassed/128 - forgotten
}

// reminder returns what the member needs now, so that it doesn't forget the auth token: the next
// request, a probe, or neither. fastest is the lowest latency of any healthy route.
func (h *health) reminder(fastest time.Duration, now time.Time) (request, probe bool) {
	unused := now.Sub(later(h.usedAt, h.latest.sent))
	switch {
	case h.rank() != healthy, h.minLatency == 0:
		return false, false
	case h.minLatency <= fastest+minOverdue:
		return unused >= remindNear, false
	}
	return false, h.pending == 0 && unused >= remindFar && unused < authTokenTTL
}

// A candidate is a route that a message could take.
type candidate struct {
	rank  rank
	tried int           // 0 if the message hasn't tried the route; higher if it did so more recently
	cost  time.Duration // see [speed.cost]
}

func (a candidate) betterThan(b candidate) bool {
	return cmp.Or(cmp.Compare(a.rank, b.rank), cmp.Compare(a.tried, b.tried), cmp.Compare(a.cost, b.cost)) < 0
}
