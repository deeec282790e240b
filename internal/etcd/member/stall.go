package member

import (
	"time"

	"google.golang.org/grpc/connectivity"
)

const (
	// maxTurns is how often the client tries again during one stall. If each connection through a
	// load balancer reaches a hung member one time in three, all turns fail one time in 729.
	maxTurns = 6

	// spareMargin is how long before a route's next turn its spare gives up, to make room.
	spareMargin = 25 * time.Millisecond

	// maxSpareLead caps [spareLead] in a slow cluster.
	maxSpareLead = time.Second

	// defaultLimit stands in for a message's limit in a round that no overdue message has asked
	// for. It is just long enough for a [stall] of usualStall, and within the default timeout.
	defaultLimit = 4 * time.Second
)

// stall returns how long all members may stay silent while a message with the given limit waits.
func stall(limit, gap time.Duration) time.Duration {
	affordable := min(usualStall, stepLimit(limit))
	return max(affordable, throttlePeriod, gap)
}

// A turn is one attempt to get a response during a stall, on one of the silent routes.
type turn struct {
	number int           // from 1 to maxTurns
	length time.Duration // until the next turn

	routes    int  // how many routes take turns
	onlyRoute bool // the client has just one route
	newClient bool // etcd has never responded
}

// takesTurns reports whether the route is worth another try during a stall. An unreachable one is
// only if the client has no other.
func (h *health) takesTurns(onlyRoute bool) bool {
	if h.silentSince.IsZero() {
		return false
	}
	return h.rank() != unreachable || onlyRoute
}

// opensSpare reports whether the turn opens a spare connection. tryingSpare reports whether its
// route already has one.
func (t turn) opensSpare(tryingSpare bool) bool {
	if t.onlyRoute {
		return true // it may lead to a load balancer, which picks a member for each connection
	}
	if t.newClient {
		return false // its connections are still new
	}
	return !tryingSpare
}

// connectTimeout returns how long the turn's spare may take to connect. A load balancer may have
// picked a hung member, so a spare that hasn't connected by the route's next turn makes room for
// another.
func (t turn) connectTimeout() time.Duration {
	switch {
	case t.onlyRoute:
		return t.length
	case t.number+t.routes <= maxTurns: // the route gets another turn once the others have had one
		return t.length*time.Duration(t.routes) - spareMargin
	default:
		return probeTimeout // the route gets no further turn
	}
}

// checksLeader reports whether a turn without a spare asks the route whether there is an etcd
// leader. The last one does, so that a request that times out can name the cause.
func (t turn) checksLeader(route *health) bool {
	return t.number == maxTurns && route.state == connectivity.Ready
}

// spareDue reports whether it is time to find out whether a member that stays silent is at fault,
// or just the connection to it. That is so once, at the first recheck after it has turned bad.
func (h *health) spareDue(now time.Time) bool {
	if h.rejection != nil {
		return false // the connection works
	}

	late := h.lateBy(now)
	justTurnedBad := late >= badAfter && late < badAfter+minRecheck
	return h.rank() == silent && justTurnedBad
}

// stillNeedsSpare reports whether the route is in use, and has not responded since its spare was
// opened.
func (h *health) stillNeedsSpare(openedAt time.Time) bool {
	return !h.retired && h.lastResponse.arrived.Before(openedAt)
}

// spareLead returns how long before its route a spare must respond to replace it. If both were
// waiting for the same election, they respond at about the same time.
func spareLead(delay time.Duration) time.Duration {
	return min(tolerance(response{}, delay), maxSpareLead)
}

// yieldsToSpare reports whether the route is replaced by its spare, which has had a response.
func (h *health) yieldsToSpare(resp response, openedAt time.Time) bool {
	// If other members were quicker and this one is slow on a new connection too, the old
	// connection isn't to blame.
	memberAtFault := h.rank() == silent && resp.took() > h.travelTime()+throttlePeriod
	return h.stillNeedsSpare(openedAt) && !memberAtFault
}

// fellSilentWith reports whether the route has been silent since the same round as another, whose
// connection has turned out to be dead. If so, its own is probably dead too.
func (h *health) fellSilentWith(dead *health) bool {
	return h.rank() == silent && h.silentSince.Equal(dead.silentSince)
}
