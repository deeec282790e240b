package member

import (
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

const (
	// proxyProbes is how many probes a route gets in each round if it may lead to a proxy, which
	// can pass each one to a different member.
	proxyProbes = 3

	// These bound the time between the rounds that one message asks for.
	minRoundInterval = 25 * time.Millisecond
	maxRoundInterval = 4 * time.Second

	// minRecheck and maxRecheck bound the time between probes of a member that the client avoids.
	minRecheck = 5 * time.Second
	maxRecheck = time.Minute

	// rejectedRecheck replaces those for an endpoint that rejects probes, which can go on for days.
	// urgentRecheck applies instead while messages fail, and is short enough to save a lease. An
	// overdue message has the endpoint probed like any other.
	rejectedRecheck = 5 * time.Minute
	urgentRecheck   = time.Second
)

// roundInterval returns how long a message of the given age waits before it asks for another round.
func roundInterval(m Message, age time.Duration) time.Duration {
	backoff := 3 * age // the age quadruples from round to round, so a slow message causes few
	interval := min(backoff, stepLimit(m.Limit), maxRoundInterval)
	return max(interval, minRoundInterval)
}

// gap returns the time between the first response to a round and the next round.
func gap(first response, delay time.Duration, now time.Time) time.Duration {
	if now.Sub(first.arrived) > staleAfter {
		return 0 // the gap is long over anyway, but it must not lengthen the next stall
	}

	// The slower the probes are, the fewer the client sends. It pauses for eight times as long as
	// the probe took, up to a second, or for twice as long if that is more.
	pause := min(8*first.took(), time.Second)
	pause = max(pause, 2*first.took())

	// One slow probe may have waited for an election, so keep the pause in proportion to how long
	// requests take. On a fast network, that is between 12 and 400 ms.
	pause = clamp(pause, delay/2, 16*delay)
	return min(pause, maxWait)
}

// probesDue returns how many probes the route gets in a new round. best is the best rank of any
// route.
func (h *health) probesDue(onlyRoute bool, best rank) int {
	switch {
	case h.pendingProbes > 0 && !h.silentSince.IsZero():
		return 0 // an earlier probe is still waiting, and will show when the member responds
	case h.rank() >= connecting && best < connecting:
		return 0 // the route isn't connected, and messages can take one that is
	case onlyRoute || h.proxy:
		return proxyProbes // a single endpoint may be a proxy too
	default:
		return 1
	}
}

// justRejected reports whether the route sits out a round. While no member responds, every waiting
// message asks for one, and only this keeps them from flooding a route whose probes end at once.
func (h *health) justRejected(now time.Time) bool {
	return h.rejection != nil && now.Sub(h.rejectedAt) < failure.MaxBackoff
}

// recheckDue reports whether the route needs a probe although no message is overdue. The last round
// began at the given time.
func (h *health) recheckDue(lastRound, now time.Time) bool {
	if h.rejection != nil {
		return now.Sub(lastRound) >= rejectedRecheck
	}

	switch h.rank() {
	case healthy:
		// A member that was down when the others were measured would otherwise stay unused. It has
		// no latency yet, although requests have gone elsewhere.
		return h.latency == 0 && h.bypassedFor > 0
	case recovering, silent:
		// The interval grows with how long the trouble had lasted by the last round.
		return now.Sub(lastRound) >= h.recheckInterval(lastRound)
	default:
		return false // not connected
	}
}

// recheckInterval returns the time from the last round to the next probe of a member that the
// client avoids. It equals the age of the trouble, so it doubles with each round.
func (h *health) recheckInterval(lastRound time.Time) time.Duration {
	switch {
	case h.strikes == readmitAfter: // no timely response yet
		return min(lastRound.Sub(h.badSince), maxRecheck)
	case h.rank() == silent:
		return min(lastRound.Sub(h.overtakenAt), maxRecheck)
	default:
		return 0 // the member is close to being used again, so every patrol probes it
	}
}
