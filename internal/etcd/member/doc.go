// Package member keeps a connection to each etcd member, picks the member for each message, and
// decides when to resend a message.
//
// A [Route] is a connection to one endpoint, so every response and every silence belongs to a known
// member. A message takes the fastest route that is healthy.
//
// A timer can't tell a slow cluster from a hung member, so a late message isn't simply repeated.
// The client first sends a round of probes. A probe is a linearizable read of one key, and a round
// has one for each route. An endpoint that may be a proxy gets three, because a proxy can pass each
// one to a different member.
//
//   - If all members respond at about the same time, however slowly, the client keeps waiting.
//   - If a member stays silent after another has responded, it has been overtaken. The client
//     avoids it, and resends its messages. Probes every 5 to 60 s show when it has recovered, and
//     one spare connection shows whether only the old connection was at fault.
//   - If an endpoint rejects the probe, because it is a learner or a proxy without a route, the
//     client avoids it too. It asks again every five minutes, or when a message fails or is late.
//   - If no member responds, the client's own connections may be dead. It opens spare connections,
//     each of which replaces the old one if it responds first.
//
// # Terms
//
//   - A route is silent from the time it is sent a probe until it responds to one.
//   - A route's rank is its standing for new messages. From the lowest, which is the best, the
//     ranks are healthy, recovering (has strikes), silent (and overtaken), connecting and
//     unreachable. A rank below connecting therefore means that the route is connected.
//   - A member that responds after its tolerance gets strikes: the number of timely responses that
//     it needs to be healthy again. It is bad if the trouble is more than one slightly late
//     response.
//   - A route is retired once a spare has replaced it or its endpoint has been removed. It stays
//     open for a while, but gets no new messages.
//   - A borrowed route uses the connection of the program's own etcd client.
//   - A denial is a permanent error, such as a missing permission. Unlike a rejection by a learner
//     or a proxy, it counts as a response to a probe.
//   - A resend is blind if the message may have reached a different member than the probes did.
//   - A burst is many logins at once, whose password checks use up the members' CPU time.
//   - A reminder is a request or a probe that keeps an unused member from expiring the auth token.
//   - A turn is one attempt, on one route, to get a response after a stall.
//   - The patrol is the check of all routes every 5 s.
//   - The life of a [Set] or a route is the context whose cancellation closes it.
//
// A latency, member ID or Raft term of 0 is unknown. A zero time means that the event hasn't
// happened, or that the state doesn't apply: silentSince is zero unless the route is silent, and
// partialSince is zero unless it has responded to some probes while others are still in flight.
//
// A route's lastResponse is its most recent response to a probe. firstResponse is the earliest
// response from any route to the most recent round that has one. All probes of a round have the
// same send time, which identifies the round.
//
// # Waiting times
//
// The values in parentheses apply on a fast network. They grow in a slow cluster, and shrink for a
// message with little time left.
//
//   - delay: a generous estimate of how long a request takes (25 ms); see [Set.Delay]
//   - overdue: how long a message waits for its response before the client probes (25 ms)
//   - tolerance: how long a member may stay silent after it has been overtaken (100 ms)
//   - travel time: two of a route's quickest round trips, which never count as slow
//   - stall: how long all members may stay silent before the client opens a spare connection (1 s)
//   - gap: the time between a response to one round of probes and the next round (12 ms)
//   - backstop: when a request is resent although its member responds to probes (half its limit)
//
// A message's limit is how long its sender can afford to wait. The constants that depend on etcd's
// election timeout are at the top of timing.go.
//
// # Files
//
// The rules are pure functions, which read no clock, take no mutex and send nothing:
//
//   - timing.go: what the rules assume about etcd and the network
//   - health.go: what the probes have shown about a route, and whether to avoid it
//   - speed.go: which route a message takes
//   - message.go: the kinds of messages, and when one is overdue
//   - round.go: when to send a round of probes, and to which routes
//   - resend.go: when to resend a message
//   - stall.go: when to open a spare connection, and whether it replaces the old one
//
// The other files collect the facts and act on the rules:
//
//   - set.go: [Set], which has the routes
//   - route.go: opening and closing routes as the endpoints change
//   - probe.go: rounds of probes, and the periodic check on members that the client avoids
//   - spare.go: spare connections
//   - watchdog.go: [Watchdog], which follows one message
//   - latency.go: how quickly and how recently the cluster as a whole has responded
package member
