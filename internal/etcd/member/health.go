package member

import (
	"time"

	"google.golang.org/grpc/connectivity"
)

const (
	// minTolerance is the tolerance on a fast network, which allows for a member with a CPU limit.
	minTolerance = throttlePeriod

	// followerRatio is how many times longer than the fastest member another may take for a probe.
	// A follower needs three network round trips where the etcd leader needs one.
	followerRatio = 4

	// badAfter is how far past its tolerance a member must be for one response to count as more
	// than a lost packet.
	badAfter = time.Second

	// maxQuickProbe is the wait for a response to a probe that suggests that etcd is overloaded.
	maxQuickProbe = time.Second

	// readmitAfter is how many timely responses in a row a bad member needs to be used again.
	readmitAfter = 3

	// notProxyAfter is how many more responses in a row from one member show that a route is no
	// proxy after all. A proxy that picks one of two members at random does that one time in 4,096.
	notProxyAfter = 12
)

// A health is what the client knows about one [Route].
type health struct {
	speed
	state          connectivity.State
	disconnectedAt time.Time // when the state last changed from Ready, or zero
	retired        bool      // the route has been replaced, or its endpoint removed

	pendingProbes int           // probes in flight
	silentSince   time.Time     // when the oldest round without a response began, or zero
	overtakenAt   time.Time     // when another member responded to that or a later round, or zero
	tolerance     time.Duration // counted from overtakenAt
	lastResponse  response      // the most recent response to a probe
	slowAt        time.Time     // when a response last ended a wait of maxQuickProbe, or zero

	rejection  error     // from a learner or a proxy; nil after a response or a reconnection
	rejectedAt time.Time // when a probe got that error

	strikes  int       // how many timely responses the member needs to be used again
	badSince time.Time // when strikes became positive

	proxy            bool      // different members have recently responded on one connection
	member           uint64    // the member that last responded on the current connection, or 0
	sameMemberStreak int       // how many times in a row it has responded again
	partialSince     time.Time // since when only some of the probes have had a response, or zero
}

// A response is the outcome of a successful probe.
type response struct {
	Reply
	sent, arrived time.Time
	electedAt     time.Time // when etcd rejected an attempt because its leader had changed, or zero
}

func (r response) took() time.Duration { return r.arrived.Sub(r.sent) }

// A rank orders the routes for a new message, lowest first.
type rank int

const (
	healthy    rank = iota
	recovering      // has responded, but not in time
	silent          // has been overtaken; avoiding it is free, so the tolerance doesn't apply
	connecting
	unreachable
)

func (h *health) rank() rank {
	switch {
	case h.state == connectivity.Idle, h.state == connectivity.Connecting:
		return connecting
	case h.state != connectivity.Ready:
		return unreachable
	case !h.overtakenAt.IsZero():
		return silent
	case h.strikes > 0:
		return recovering
	}
	return healthy
}

// lateBy returns how long ago the member's tolerance ran out. The result is negative if it hasn't.
func (h *health) lateBy(now time.Time) time.Duration {
	if h.overtakenAt.IsZero() {
		return -1
	}

	toleratedUntil := h.overtakenAt.Add(h.tolerance)
	travelsUntil := h.silentSince.Add(h.travelTime()) // being far away doesn't make a member late
	return now.Sub(later(toleratedUntil, travelsUntil))
}

// quick reports whether the most recent response took little more than a network round trip.
func (h *health) quick() bool { return h.lastResponse.took() < h.quickLatency() }

// respondsPartially reports whether some of the route's probes have had a response while others are
// still waiting.
func (h *health) respondsPartially() bool { return !h.partialSince.IsZero() }

// superseded reports whether a stream should leave the route, given the best rank of any route.
func (h *health) superseded(best rank, now time.Time) bool {
	if best != healthy {
		return false // a new stream would do no better
	}
	return h.retired || h.strikes > 0 || h.lateBy(now) >= 0
}

// bad reports whether the member's trouble is more than one slightly late response.
func (h *health) bad(now time.Time) bool {
	return h.strikes > 1 || h.lateBy(now) >= badAfter || h.state == connectivity.TransientFailure
}

// afterState returns the health after the state of the route's connection has changed.
func (h health) afterState(state connectivity.State, now time.Time) health {
	if h.state == connectivity.Ready && state != connectivity.Ready {
		h.disconnectedAt = now
	}

	h.state = state
	h.member = 0      // another member on a new connection is no sign of a proxy
	h.rejection = nil // the next connection may reach a server that accepts probes
	return h
}

// afterProbesSent returns the health after the route has been sent n probes.
func (h health) afterProbesSent(n int, now time.Time) health {
	h.pendingProbes += n
	if h.silentSince.IsZero() && n > 0 {
		h.silentSince = now
	}
	return h
}

// afterProbeEnd returns the health after one of the route's probes has ended, with or without a
// response.
func (h health) afterProbeEnd() health {
	h.pendingProbes--
	if h.pendingProbes == 0 {
		h.partialSince = time.Time{}
	}
	return h
}

// afterProbeResponse returns the health after the route has responded to a probe.
func (h health) afterProbeResponse(resp response) health {
	h = h.afterMember(resp.Member)
	h.rejection = nil

	othersPending := h.pendingProbes > 1 // this probe still counts too
	if othersPending && h.partialSince.IsZero() {
		h.partialSince = resp.arrived
	}

	if !resp.sent.After(h.lastResponse.sent) && h.silentSince.IsZero() {
		return h // judge only the first response to a round, or one that ends a silence
	}

	// The silence includes any earlier probes that have timed out.
	longSilence := !h.silentSince.IsZero() && resp.arrived.Sub(h.silentSince) >= maxQuickProbe
	if longSilence || resp.took() >= maxQuickProbe {
		h.slowAt = resp.arrived
	}

	h = h.withStrikesFor(resp)
	h.speed = h.speed.afterProbe(resp.took())
	h.lastResponse = resp
	h.silentSince = time.Time{}
	h.overtakenAt = time.Time{}
	return h
}

// withStrikesFor returns the health with the strikes that follow from how late a response is. A
// member with strikes is avoided, and each timely response removes one.
func (h health) withStrikesFor(resp response) health {
	late := h.lateBy(resp.arrived)
	switch {
	case late < 0: // in time
		h.strikes = max(0, h.strikes-1)

	case resp.sent.After(h.silentSince) && resp.took() < h.quickLatency():
		// Earlier probes timed out, but this one was quick, so it counts as the first timely one.
		h.strikes = readmitAfter - 1

	case h.strikes > 0: // late again before it had recovered
		h.strikes = readmitAfter

	case late < badAfter: // a single lost packet can cause that
		h.strikes = 1
		h.badSince = resp.arrived

	default: // very late
		h.strikes = readmitAfter
		h.badSince = h.overtakenAt // the silence counts toward the backoff in recheckInterval
	}
	return h
}

// afterRejection returns the health after a probe has failed with a [failure.WrongEndpoint] error.
// The route stays silent, so the client avoids it as soon as another responds.
func (h health) afterRejection(err error, now time.Time) health {
	if h.silentSince.IsZero() {
		return h // a proxy has passed another probe of this round to a member that responded
	}
	h.rejection = err
	h.rejectedAt = now
	return h
}

// afterMember returns the health after the member with the given ID has responded on the route. A
// new ID suggests a proxy, but an operator may also have replaced the member behind a connection
// that stayed open.
func (h health) afterMember(id uint64) health {
	if id == 0 { // a denial names no member
		return h
	}

	if h.member != 0 && id != h.member {
		h.proxy = true
		h.sameMemberStreak = 0
	} else {
		// A proxy would hardly pick the same member many times in a row.
		h.sameMemberStreak++
		h.proxy = h.proxy && h.sameMemberStreak < notProxyAfter
	}
	h.member = id
	return h
}

// afterOtherResponse returns the health after another route has responded to a probe. That
// overtakes this route if it has been silent since the same round or an earlier one.
func (h health) afterOtherResponse(resp response, delay time.Duration) health {
	overtakes := !h.silentSince.IsZero() && !resp.sent.Before(h.silentSince)
	if overtakes && h.overtakenAt.IsZero() {
		h.overtakenAt = resp.arrived
		h.tolerance = tolerance(resp, delay)
	}
	return h
}

// tolerance returns how long a member may stay silent after the first response to a round.
func tolerance(first response, delay time.Duration) time.Duration {
	follower := followerRatio * first.took()
	slowCluster := delay / 2 // twice the usual latency of a request; see delayRatio
	return clamp(max(follower, slowCluster), minTolerance, maxWait)
}
