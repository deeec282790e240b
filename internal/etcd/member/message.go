package member

import "time"

const (
	// minOverdue is how long a message waits on a fast network before the client probes.
	minOverdue = 25 * time.Millisecond

	// longTravelTime allows for two round trips to even a very distant member.
	longTravelTime = time.Second
)

// A Kind tells what a message costs etcd, which determines the evidence that a resend needs.
type Kind int

const (
	// A Request may cost a Raft proposal. It is resent if its member has been overtaken or is no
	// longer connected, after an election, or at the backstop.
	Request Kind = iota

	// A Login costs CPU time even if the client cancels it. It needs a much longer silence than a
	// request, and much quicker probes for the backstop.
	Login

	// A RoundRobinLogin is a login on a connection that takes the members in turn. One resend
	// almost always avoids a hung member there, so further ones can back off.
	RoundRobinLogin

	// A Lookup is a request that a follower forwards to the etcd leader outside Raft. It is cheap,
	// and a probe doesn't take its path, so it is also resent soon after any probe overtakes it.
	Lookup

	// A Keepalive is like a lookup, but a lease depends on it. Its sender should resend it whenever
	// it is overdue, without waiting for evidence.
	Keepalive

	// A Watch is a request on a watch stream, whose sender has already found it overdue. It needs
	// no backstop to be resent once its member has responded to a probe.
	Watch
)

// IsLogin reports whether a message of this kind makes etcd check a password.
func (k Kind) IsLogin() bool { return k == Login || k == RoundRobinLogin }

// A Message is something that the client has sent, and expects a response to.
type Message struct {
	Kind  Kind
	Route *Route
	Sent  time.Time
	Limit time.Duration // how long the sender can afford to wait

	Previous time.Duration // for a keepalive, how long the previous one took outside this process

	Resends     int  // how often the message has been resent before
	Backstopped bool // one of those resends was for the backstop
}

// overdue returns how long a message may take before the client probes the members. minLatency is
// that of its route.
func overdue(m Message, minLatency, delay time.Duration) time.Duration {
	travelTime := travelRoundTrips * minLatency

	switch m.Kind {
	case Watch:
		return 0 // its sender has already waited

	case Login, RoundRobinLogin:
		// A login is resent only after a long silence, so the probes have to start early. A slow or
		// distant cluster delays them by at most a sixteenth of the limit.
		expected := max(delay, travelTime)
		expected = min(expected, m.Limit/16)
		return loginTime + max(expected, minOverdue)

	case Keepalive:
		// An overdue keepalive is resent, so fit four to eight attempts into the limit.
		usual := clamp(delay, m.Limit/8, m.Limit/4)

		// On a slow path, wait for 1.5 round trips, but leave room for two attempts.
		roundTrip := max(minLatency, m.Previous)
		slowPath := min(roundTrip*3/2, m.Limit/2)
		return max(usual, slowPath)

	default:
		slowCluster := min(delay, stepLimit(m.Limit))

		// A distant member gets its travel time even if the limit is short. A longer latency was
		// probably measured during a stall, and must leave half of the limit for a resend.
		maxTravelTime := max(longTravelTime, m.Limit/2)
		distantMember := min(travelTime, maxTravelTime)
		return max(minOverdue, slowCluster, distantMember)
	}
}
