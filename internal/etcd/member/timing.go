package member

import "time"

// These constants follow etcd's election timeout. The others in this package allow for the network
// and the CPU, or apply only after a member has responded, when any election is over.
//
// With a longer election timeout, what matters most is that the client's timeout and half of its
// TTL outlast an election. If the constants stay as they are, an election causes needless spare
// connections and canceled probes, and a timeout may not name the missing etcd leader. To adapt
// them, raise electionTimeout, along with [defaultLimit] and the TTL and timeout in TestDurations.
// The client then takes longer to replace dead connections, and to infer an election from silence.
const (
	// electionTimeout is the default of etcd's --election-timeout.
	electionTimeout = time.Second

	// electionSilence is how long all members must have been silent for a client that knows no Raft
	// terms to assume an election.
	electionSilence = electionTimeout

	// usualStall is how long all members may be silent, as they are during an election, before the
	// client suspects its own connections. [stall] caps it at a quarter of the limit, so a higher
	// value also needs a longer timeout, TTL and [defaultLimit] to take full effect.
	usualStall = electionTimeout

	// etcdRequestTimeout is how long a member works on a request before it gives up.
	etcdRequestTimeout = 5*time.Second + 2*electionTimeout

	// probeTimeout limits a probe. It lets etcd give up first, because etcd before 3.7 counts a
	// canceled request as a failed RPC. It also ends the turns after a stall, the last of which
	// begins after 3.5 times usualStall.
	probeTimeout = etcdRequestTimeout + 3*time.Second

	// staleAfter is the age at which the response to a probe says nothing about the present. Until
	// then, the next round may simply still be in flight.
	staleAfter = probeTimeout

	// retirementGrace is how long a retired route stays open, so that its messages can finish.
	retirementGrace = probeTimeout
)

// These constants describe how long a healthy member may take.
const (
	// jitter is how much two latencies may differ by chance, however fast the network is.
	jitter = 25 * time.Millisecond

	// throttlePeriod is one period of a Linux CPU limit, during which a member may not run.
	throttlePeriod = 100 * time.Millisecond

	// unknownLatency stands in for a latency that hasn't been measured.
	unknownLatency = 500 * time.Millisecond

	// loginTime is the extra time that a login gets. It takes etcd about 80 ms of CPU time.
	loginTime = 225 * time.Millisecond

	// burstRatio bounds how many times longer a login takes than a probe during a burst of logins.
	// A probe waits for a CPU too, but needs only a few turns, whereas a password needs many.
	burstRatio = 16

	// maxWait caps the tolerance and the gap in a very slow cluster.
	maxWait = 3 * time.Second
)

// stepLimit returns how much of a message's limit one step may use. A quarter leaves room for all
// of them: waiting until the message is overdue, probing, and resending it.
func stepLimit(limit time.Duration) time.Duration { return limit / 4 }

// clamp returns the value closest to d that lies between lo and hi.
func clamp(d, lo, hi time.Duration) time.Duration { return min(max(d, lo), hi) }

func later(a, b time.Time) time.Time {
	if a.After(b) {
		return a
	}
	return b
}
