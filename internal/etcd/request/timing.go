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
	// minOverdue is the shortest time after which a request is overdue. It applies on a fast
	// network; see [responseTracker.overdue].
	minOverdue = 25 * time.Millisecond

	// loginTime is the extra time that a login gets before it is overdue. A login takes etcd about
	// 80 ms of CPU time.
	loginTime = 225 * time.Millisecond

	// connectTime is when a request is overdue if etcd has never responded to this client. Such a
	// request may be waiting for a connection to a member at an unknown distance.
	connectTime = 500 * time.Millisecond

	// maxPatience caps the patience, which is how long the client waits before it suspects a member
	// of a cluster that has recently been slow; see [responseTracker.tolerate]. The cap is short
	// enough to save a lease with the default TTL if a member of that cluster hangs.
	maxPatience = time.Second

	// maxLeeway is the longest wait at each step of a comparison in a very slow cluster, and the
	// longest gap between two comparisons; see [responseTracker.leeway].
	maxLeeway = 3 * maxPatience

	// patienceHalfLife is how quickly the client forgets that the cluster was slow.
	patienceHalfLife = 10 * time.Second

	// maxAskInterval is the longest time between the comparisons that one request asks for.
	maxAskInterval = 4 * time.Second
)

// These durations determine the outcome of a [comparison].
const (
	// minTolerance and maxTolerance are the usual bounds of the tolerance, which is how long the
	// other members may take after the first one has responded. The minimum is one period of a
	// Linux CPU limit, during which a member may not run. See [comparison.tolerance] for the
	// exceptions.
	minTolerance = 100 * time.Millisecond
	maxTolerance = time.Second

	// stallTime is how long all members may be silent before the client suspects its own
	// connections, or an election. It is etcd's default election timeout.
	stallTime = time.Second

	// strongEvidence is how long a member must be silent before the client resends a login, which
	// is expensive. It also applies to any other message if the client has found no better route. A
	// short TTL reduces it; see [Watchdog.outrunAt].
	strongEvidence = time.Second

	// rejectionLife is how long a member that had no etcd leader is assumed to keep rejecting
	// logins; see [router.partitionedBy].
	rejectionLife = 5 * time.Second

	// probeTimeout limits a comparison and each of its probes. It exceeds etcd's own request
	// timeout of 7 s, because etcd before 3.7 counts a canceled request as a failed RPC.
	probeTimeout = 10 * time.Second
)

// minRecheck and maxRecheck bound the interval between comparisons while the route is pinned. The
// interval doubles after each comparison that finds a bad member, and returns to the minimum after
// one that finds none.
const (
	minRecheck = 5 * time.Second
	maxRecheck = time.Minute
)

// requireLeaderAfter limits how long a request's first attempt waits unnoticed on a member that has
// no etcd leader. An attempt that is overdue sooner starts a comparison. Any other attempt is sent
// with clientv3.WithRequireLeader, so that such a member rejects it.
const requireLeaderAfter = 250 * time.Millisecond
