package request

import "time"

// MinBackoff and MaxBackoff bound the delay before a retry after a transient error. The delay
// doubles with each retry.
const (
	MinBackoff = 10 * time.Millisecond
	MaxBackoff = 250 * time.Millisecond
)

// redialInterval is the shortest time between two resets of gRPC's reconnect backoff.
const redialInterval = 250 * time.Millisecond

// These durations determine when a request is overdue, which starts a [comparison].
const (
	// minOverdue applies on a fast network.
	minOverdue = 25 * time.Millisecond

	// loginTime is added for a login, which takes etcd about 80 ms of CPU time.
	loginTime = 225 * time.Millisecond

	// connectTime applies until the first response, because the request may be waiting for a
	// connection to a member at an unknown distance.
	connectTime = 500 * time.Millisecond

	// maxPatience caps what the client learns from a slow cluster; see [responseTracker.tolerate].
	// It is short enough to save a lease with the default TTL if a member of that cluster hangs.
	maxPatience = time.Second

	// maxLeeway is what the patience can stretch to while probes take longer than half of it; see
	// [responseTracker.leeway].
	maxLeeway = 3 * maxPatience

	// patienceHalfLife is how quickly the client forgets that the cluster was slow.
	patienceHalfLife = 10 * time.Second

	// maxAskInterval is the longest time between the comparisons that one request asks for.
	maxAskInterval = 4 * time.Second
)

// These durations determine the outcome of a [comparison].
const (
	// minTolerance and maxTolerance bound how long after the first response the other members may
	// take. The minimum is one period of a Linux CPU limit, during which a member may not run.
	minTolerance = 100 * time.Millisecond
	maxTolerance = time.Second

	// stallTime is how long all members may be silent before the client suspects its own
	// connections, or an election. It is etcd's default election timeout.
	stallTime = time.Second

	// strongEvidence is how long a member must be silent before the client resends a login, which
	// is expensive, or resends anything without having found a better route.
	strongEvidence = time.Second

	// probeTimeout limits a comparison and each of its probes. It exceeds etcd's own request
	// timeout of 7 s, because etcd before 3.7 counts a canceled request as a failed RPC.
	probeTimeout = 10 * time.Second
)

// While the route is pinned, the client compares the members every minRecheck. The interval doubles
// up to maxRecheck as long as one of them is bad.
const (
	minRecheck = 5 * time.Second
	maxRecheck = time.Minute
)

// requireLeaderAfter is the longest that a first attempt waits on a member that has no etcd leader.
// If it would be overdue only later, it asks such a member to reject it.
const requireLeaderAfter = 250 * time.Millisecond
