package member

import (
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

const (
	// minTolerance is one period of a Linux CPU limit, during which a member may not run.
	minTolerance = 100 * time.Millisecond

	// usualStall is etcd's default election timeout.
	usualStall = time.Second

	// maxWait caps the tolerance, the stall and the gap in a very slow cluster.
	maxWait = 3 * time.Second

	// readmitAfter is how many timely responses in a row a bad member needs to be used again.
	readmitAfter = 3

	// directAfter is how many more responses in a row from one member show that a route is no proxy
	// after all. A proxy that picks one of two members at random does that one time in 4,096.
	directAfter = 12

	// minRecheck and maxRecheck bound the time between probes of a member that the client avoids.
	minRecheck = 5 * time.Second
	maxRecheck = time.Minute

	// rejectedRecheck replaces those for an endpoint that rejects probes, which can go on for days.
	// urgentRecheck applies instead while messages fail, and is short enough to save a lease. An
	// overdue message has the endpoint probed like any other.
	rejectedRecheck = 5 * time.Minute
	urgentRecheck   = time.Second
)

// A health is what the client knows about one [Route].
type health struct {
	speed
	state   connectivity.State
	retired bool // the route has been replaced, or its endpoint removed

	pending     int           // probes in flight
	silentSince time.Time     // when the oldest round without a response began, or zero
	overtakenAt time.Time     // when another member responded to that or a later round, or zero
	tolerance   time.Duration // counted from overtakenAt
	latest      response      // the most recent response to a probe

	rejection  error     // from a learner or a proxy; nil after a response or a reconnection
	rejectedAt time.Time // when a probe got that error

	strikes  int       // how many timely responses the member needs to be used again
	badSince time.Time // when strikes became positive

	proxy        bool      // different members have recently responded on one connection
	member       uint64    // the member that last responded on the current connection, or 0
	repeats      int       // how many times in a row it has responded again
	partialSince time.Time // since when only some of the probes have had a response, or zero
}

// A response is the outcome of a successful probe.
type response struct {
	Reply
	sent, arrived time.Time
	electedAt     time.Time // when etcd rejected an attempt because its leader had changed, or zero
}

func (a response) took() time.Duration { return a.arrived.Sub(a.sent) }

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
// A member is never late merely because it is far away.
func (h *health) lateBy(now time.Time) time.Duration {
	if h.overtakenAt.IsZero() {
		return -1
	}
	return now.Sub(later(h.overtakenAt.Add(h.tolerance), h.silentSince.Add(h.travelTime())))
}

// quick reports whether the most recent response took little more than a network round trip.
func (h *health) quick() bool { return h.latest.took() < minTolerance+h.minLatency }

// superseded reports whether a stream should leave the route, given the best rank of any route.
func (h *health) superseded(best rank, now time.Time) bool {
	return best == healthy && (h.retired || h.strikes > 0 || h.lateBy(now) >= 0)
}

// bad reports whether the member's trouble is more than one slightly late response.
func (h *health) bad(now time.Time) bool {
	return h.strikes > 1 || h.lateBy(now) >= usualStall || h.state == connectivity.TransientFailure
}

// probesDue returns how many probes the route gets in a new round. single reports whether it is the
// only route, and best is the best rank of any route.
func (h *health) probesDue(single bool, best rank) int {
	switch {
	case h.pending > 0 && !h.silentSince.IsZero(), h.rank() >= connecting && best < connecting:
		return 0
	case single || h.proxy:
		return 3
	}
	return 1
}

// afterProbesSent returns the health after the route has been sent n probes.
func (h health) afterProbesSent(n int, now time.Time) health {
	if h.pending += n; h.silentSince.IsZero() && n > 0 {
		h.silentSince = now
	}
	return h
}

// afterProbeEnd returns the health after one of the route's probes has ended, with or without a
// response.
func (h health) afterProbeEnd() health {
	if h.pending--; h.pending == 0 {
		h.partialSince = time.Time{}
	}
	return h
}

// afterProbeResponse returns the health after the route has responded to a probe. A member that is
// slightly late once needs only one timely response, because a single lost packet can cause that.
func (h health) afterProbeResponse(a response) health {
	h = h.afterMember(a.Member)
	h.rejection = nil
	if h.pending > 1 && h.partialSince.IsZero() {
		h.partialSince = a.arrived
	}
	if !a.sent.After(h.latest.sent) && h.silentSince.IsZero() { // not the first response to its round
		return h
	}
	switch late := h.lateBy(a.arrived); {
	case late < 0:
		h.strikes = max(0, h.strikes-1)
	case a.sent.After(h.silentSince) && a.took() < minTolerance+h.minLatency: // earlier probes timed out
		h.strikes = readmitAfter - 1
	case h.strikes > 0:
		h.strikes = readmitAfter
	case late < usualStall:
		h.strikes, h.badSince = 1, a.arrived
	default:
		h.strikes, h.badSince = readmitAfter, h.overtakenAt
	}
	h.speed = h.speed.afterProbe(a.took())
	h.latest, h.silentSince, h.overtakenAt = a, time.Time{}, time.Time{}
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

// justRejected reports whether the route sits out a round. While no member responds, every waiting
// message asks for one, and only this keeps them from flooding a route whose probes end at once.
func (h *health) justRejected(now time.Time) bool {
	return h.rejection != nil && now.Sub(h.rejectedAt) < failure.MaxBackoff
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
		h.repeats = 0
	} else {
		h.repeats++
		h.proxy = h.proxy && h.repeats < directAfter
	}
	h.member = id
	return h
}

// afterOtherResponse returns the health after another route has responded to a probe. The tolerance is four
// times that probe's latency, because a follower needs three network round trips where the etcd
// leader needs one.
func (h health) afterOtherResponse(a response, delay time.Duration) health {
	if !h.silentSince.IsZero() && h.overtakenAt.IsZero() && !a.sent.Before(h.silentSince) {
		h.overtakenAt, h.tolerance = a.arrived, tolerance(a, delay)
	}
	return h
}

func tolerance(first response, delay time.Duration) time.Duration {
	return min(max(minTolerance, 4*first.took(), delay/2), maxWait)
}

// gap returns the time between the first response to a round and the next round. The slower the
// probes are, the fewer the client sends. One slow probe has little effect unless requests have
// been slow too, because it may have waited for an election.
func gap(first response, delay time.Duration, now time.Time) time.Duration {
	if now.Sub(first.arrived) > probeTimeout { // says nothing about the present
		return 0
	}
	rest := max(2*first.took(), min(8*first.took(), usualStall))
	return min(max(delay/2, min(rest, 16*delay)), maxWait)
}

// stall returns how long all members may stay silent while a message with the given limit waits.
func stall(limit, gap time.Duration) time.Duration {
	return max(minTolerance, min(usualStall, limit/4), gap)
}

// recheckDue reports whether the route needs a probe although no message is overdue. The last round
// began at the given time. That is so for a member that the client avoids, at intervals that grow
// for as long as it stays bad, and for one that was down when the others were measured.
func (h *health) recheckDue(lastRound, now time.Time) bool {
	since := lastRound
	switch {
	case h.rejection != nil:
		return now.Sub(lastRound) >= rejectedRecheck
	case h.rank() != silent && h.rank() != recovering:
		return h.rank() == healthy && h.latency == 0 && h.bypassed > 0
	case h.strikes == readmitAfter:
		since = h.badSince
	case h.rank() == silent:
		since = h.overtakenAt
	}
	return now.Sub(lastRound) >= min(lastRound.Sub(since), maxRecheck)
}

// spareDue reports whether it is time to find out whether a member that stays silent is at fault,
// or just the connection to it. That is so once, at the first recheck after it has turned bad.
func (h *health) spareDue(now time.Time) bool {
	if h.rejection != nil {
		return false // the connection works
	}
	late := h.lateBy(now)
	return h.rank() == silent && late >= usualStall && late < usualStall+minRecheck
}

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
