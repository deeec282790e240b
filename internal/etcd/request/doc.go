// Package request sends requests to etcd so that one slow or unresponsive member delays them only
// briefly.
//
// If a request gets no response within four times the usual latency, [Do] hedges it: it sends a
// duplicate to the next member, leaves the first attempt running, and uses whichever response
// arrives first. After a transient error, Do backs off and retries.
//
// etcd may therefore receive a request more than once, and every caller must recognize the effect
// of its own earlier attempts. [Result] reports when there may be such an effect.
//
// # Files
//
// Start with conn.go, where [Conn] combines the components below, and with clients.go, which wraps
// the gRPC clients so that every request passes through them.
//
// Retries and hedging:
//
//   - retry.go: [Do]
//   - limit.go: [Limit], the deadline and hedging policy of one call
//   - errors.go: which errors are transient, and which leave the outcome unknown
//   - latency.go: how quickly and how recently etcd has responded
//   - pause.go: detecting process pauses, which extend deadlines
//   - stream.go: opening a stream while avoiding an unresponsive member
//
// Deciding whether a response can be trusted:
//
//   - history.go: the Raft term and revision, which reveal a deposed etcd leader or a rollback
//   - cluster.go: the cluster ID, which reveals a second cluster
//   - probe.go: asking each endpoint which cluster it belongs to
//
// Authentication:
//
//   - auth.go: [ShareAuthToken], which lets all requests share one auth token
//   - auth_login.go: sending one login at a time
//   - auth_perstream.go: the fallback for an etcd client without ShareAuthToken
//   - auth_restore.go: replacing an auth token that a restored cluster ignores
//
// namespace.go stands alone: it finds the key prefix of a namespaced etcd client.
package request
