// Package request sends requests to etcd so that one slow or unresponsive member delays them only
// briefly, and a slow cluster gets no extra load.
//
// After a transient error, [Do] backs off and retries. If a request is merely overdue, Do doesn't
// repeat it, because a timer can't tell a slow cluster from a hung member. The client instead sends
// each member a cheap read, called a probe, and compares the response times. If one member is bad,
// the client pins its route to another and resends the request there. It also resends after an
// election. The first attempt keeps running, and whichever response arrives first is used.
//
// etcd may therefore receive a request more than once, and every caller must recognize the effect
// of its own earlier attempts. [Result] reports when there may be such an effect.
//
// # Timing
//
// On a fast network, a request is overdue after 25 ms. A member is silent, and therefore bad, if it
// hasn't responded to its probe 100 ms after the first member did. Both times grow with the
// latency. They shrink for a request with a short deadline, but no request is overdue before 25 ms.
// After an election, a member always gets just 100 ms, because the requests that etcd has dropped
// are waiting to be resent.
//
// The client measures how far away the members are when it gets its first lease; see [Conn.Verify].
// It doesn't resend a request that may simply be on its way to a distant member.
//
// Probes use the etcd client's own round-robin connection, so a healthy or slow cluster gets no
// extra connections. In a cluster so slow that every request is overdue, the client waits up to 3 s
// between rounds of probes.
//
// While the route is pinned, the client probes all members every 5 to 60 s. It returns to the
// round-robin route once all of them have responded three times in a row, or as soon as the pinned
// member fails. If it avoids the other members only for their distance, its logins still take the
// round-robin route, so that a burst of them is spread across all members.
//
// An etcd client that has a password but lacks [ShareAuthToken] is a special case. It logs in for
// every stream, always on the round-robin route. While such a login is slow, package lease sends
// its keepalives as unary calls, which need no login. While a member is known to be bad, an overdue
// login is resent as a pair, so that one of the two reaches another member. That is unnecessary if
// the bad member has no etcd leader, because it then rejects logins immediately.
//
// # Files
//
// Start with conn.go, where [Conn] combines the components below, and with clients.go, which wraps
// the gRPC clients so that every request passes through them.
//
// Retrying and resending:
//
//   - retry.go: [Do]
//   - limit.go: [Limit], the deadline of one call
//   - errors.go: which errors are transient, and which leave the outcome unknown
//   - watchdog.go: [Watchdog], the rule for resending
//   - compare.go: probing the members to find out why a request is overdue
//   - route.go: pinning the route to one member, and returning to all of them
//   - latency.go: how quickly and how recently etcd has responded
//   - timing.go: the durations that these files use
//   - pause.go: detecting process pauses, which extend deadlines
//   - stream.go: opening a stream on the current route
//
// Deciding whether a response can be trusted:
//
//   - history.go: the Raft term and revision, which reveal a deposed etcd leader or a rollback
//   - cluster.go: the cluster ID, which reveals a second cluster
//   - verify.go: asking each endpoint which cluster it belongs to
//
// Authentication:
//
//   - auth.go: [ShareAuthToken], which lets all requests share one auth token
//   - auth_login.go: sending one login at a time
//   - auth_first.go: the login in clientv3.New
//   - auth_perstream.go: the fallback for an etcd client without ShareAuthToken
//   - auth_restore.go: replacing an auth token that a restored cluster ignores
//
// namespace.go stands alone: it finds the key prefix of a namespaced etcd client.
package request
