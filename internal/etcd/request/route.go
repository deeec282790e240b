package request

import (
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// A Route is a gRPC connection that requests can take. It is either the etcd client's own
// connection, which uses all members round-robin, or a pinned route, which is an extra connection
// to one member.
type Route struct {
	member string           // the endpoint of a pinned route; "" for the round-robin route
	cc     *grpc.ClientConn // nil in tests that call [Conn.Use]
	kv     pb.KVClient
	lease  pb.LeaseClient
	watch  pb.WatchClient
	auth   pb.AuthClient

	unused chan struct{} // closed when nothing uses the route, so its connection can be closed

	// Guarded by router.mu:
	users  int    // requests and streams on a pinned route, plus one while it is current
	outrun *round // the probes that showed a bad member on this route; nil if there is none
}

func newRoute(cc *grpc.ClientConn, member string) *Route {
	return &Route{
		member: member, cc: cc, unused: make(chan struct{}), users: 1,
		kv: pb.NewKVClient(cc), lease: pb.NewLeaseClient(cc), watch: pb.NewWatchClient(cc), auth: pb.NewAuthClient(cc),
	}
}

func (r *Route) pinned() bool { return r.member != "" }

// A router holds the route that new requests take. That is the round-robin route, unless a
// [comparison] has found a bad member on it.
type router struct {
	conn       *Conn
	roundRobin *Route
	current    atomic.Pointer[Route] // written only while holding mu

	mu      sync.Mutex    // guards the fields below, and some fields of Route and round
	changed chan struct{} // closed and replaced when there may be new evidence

	comparing      bool
	judging        bool      // the running comparison has updated Route.outrun
	nextComparison time.Time // the earliest start of the next comparison
	found          finding   // from the most recent comparison in which a member responded

	// When a member on the round-robin route last rejected a message because it had no etcd leader,
	// and the Raft term that was known then.
	rejected     time.Time
	rejectedTerm uint64

	probing   int       // probes in flight
	lastProbe time.Time // when the most recent probe was sent
}

// use sets the round-robin route. It must be called before the first request.
func (r *router) use(roundRobin *Route) {
	r.roundRobin = roundRobin
	r.current.Store(roundRobin)
}

// notify wakes everything that waits for evidence. The caller must hold mu.
func (r *router) notify() {
	close(r.changed)
	r.changed = make(chan struct{})
}

// acquire returns the current route, whose connection stays open until the caller releases it.
func (r *router) acquire() *Route {
	if to := r.current.Load(); !to.pinned() {
		return to
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	to := r.current.Load()
	to.users++
	return to
}

// hasBadMember reports whether the round-robin route leads to several members, of which one is
// known to be bad.
func (r *router) hasBadMember() bool {
	several := r.conn.Members() > 1
	r.mu.Lock()
	defer r.mu.Unlock()
	return several && r.roundRobin.outrun != nil
}

// spreadsLogins reports whether a login should take the round-robin route even if the current route
// is pinned. That is so if the members that the client avoids are merely far away. All nearby
// clients pin their routes to the same member, which would have to check every password.
func (r *router) spreadsLogins() bool {
	usual := min(minTolerance+2*r.conn.initialSpread(), strongEvidence)
	r.mu.Lock()
	defer r.mu.Unlock()
	round := r.roundRobin.outrun
	return round != nil && round.silent == 0 && round.took <= usual
}

// shuffle returns how many extra probes a comparison should send, to leave the round-robin route at
// a random member. Clients that avoid the same distant member all left that route at the same point
// in its order. Without [ShareAuthToken], their next logins would therefore reach a single member.
func (r *router) shuffle() int {
	if !r.conn.LogsInPerStream() || !r.spreadsLogins() {
		return 0
	}
	return rand.IntN(r.conn.Members())
}

// release undoes [router.acquire].
func (r *router) release(to *Route) {
	if to.pinned() {
		r.mu.Lock()
		defer r.mu.Unlock()
		to.drop()
	}
}

// drop removes one user. The caller must hold router.mu.
func (r *Route) drop() {
	if r.users--; r.users == 0 && r.pinned() {
		close(r.unused)
	}
}

// switchTo makes a route current. The caller must hold mu.
func (r *router) switchTo(to *Route) {
	to.users++
	r.current.Swap(to).drop()
	r.notify()
}

// pin makes a connection to one member the current route. The route stays pinned until a request on
// it fails, or [router.recheck] finds it unnecessary. The caller must hold mu.
func (r *router) pin(to *Route) {
	r.switchTo(to)
	r.conn.tasks.Go(func() { r.recheck(to) })
}

// unpin returns to the round-robin route, if the given pinned route is still current.
func (r *router) unpin(from *Route, cause error) {
	r.mu.Lock()
	current := r.current.Load() == from
	if current {
		r.roundRobin.outrun = nil
		r.switchTo(r.roundRobin)
	}
	r.mu.Unlock()
	if current {
		r.conn.Log.Info("locker: sending requests to all etcd members again", "previous", from.member, "cause", cause)
	}
}

// failed handles a transient error of a request that took the given route. If that route is pinned,
// a retry would only reach the same member, so failed gives the route up.
func (r *router) failed(on *Route, err error) {
	switch {
	case !Classify(err).Transient, AuthTokenRejected(err), errors.Is(err, rpctypes.ErrTooManyRequests):
		// Another member would do no better.
	case on.pinned():
		r.unpin(on, attempt{err})
	case errors.Is(Error(err), rpctypes.ErrNoLeader):
		term := r.conn.Now().Term()
		r.mu.Lock()
		r.rejected, r.rejectedTerm = time.Now(), term
		r.mu.Unlock()
		// If the endpoint is a load balancer, a new connection may reach a member with a leader.
		if r.conn.Members() == 1 {
			r.compare(stallTime, 0, 0, false)
		}
	}
}

// partitionedBy reports whether the bad member on the round-robin route was known to be
// partitioned, rather than hung, at the given time. That is so if a member had recently reported
// that it has no etcd leader, although the others have kept theirs. Such a member rejects a login
// immediately, so a login that is pending has reached another one. The caller must hold mu.
func (r *router) partitionedBy(t time.Time) bool {
	return r.found.term > 0 && r.found.term == r.rejectedTerm && !r.rejected.After(t) && time.Since(r.rejected) < rejectionLife
}

// readmitAfter is how many comparisons in a row must find all members responsive before the client
// returns to the round-robin route.
const readmitAfter = 3

var (
	errRecovered        = errors.New("all members are responding")
	errEndpointsChanged = errors.New("the endpoints have changed")
)

// recheck compares the members periodically while a pinned route is current, and gives that route
// up once it is no longer needed.
func (r *router) recheck(pinned *Route) {
	c := r.conn
	endpoints, interval, good := c.Etcd.Endpoints(), minRecheck, 0
	ticker := time.NewTicker(minRecheck)
	defer ticker.Stop()
	for waited := minRecheck; ; waited += minRecheck {
		select {
		case <-ticker.C:
		case <-c.life.Done():
			return
		}
		switch {
		case r.current.Load() != pinned:
			return
		case !slices.Equal(endpoints, c.Etcd.Endpoints()):
			r.unpin(pinned, errEndpointsChanged)
			return
		case waited < interval:
			continue
		}
		waited = 0
		if !r.allRespond() {
			interval, good = min(2*interval, maxRecheck), 0
		} else if interval, good = minRecheck, good+1; good == readmitAfter {
			r.unpin(pinned, errRecovered)
			return
		}
	}
}

// allRespond waits for a comparison, and reports whether all members responded to it in time.
func (r *router) allRespond() bool {
	asked := time.Now()
	r.compare(stallTime, 0, 0, false)
	r.await(r.conn.life.Done(), func() bool { return !r.comparing })
	r.mu.Lock()
	defer r.mu.Unlock()
	// compare starts no comparison if the previous one has only just ended. The previous result
	// then counts instead, and is at most maxLeeway old.
	return r.roundRobin.outrun == nil && asked.Sub(r.found.ended) <= maxLeeway
}

// await blocks until the done channel is closed or the ready function returns true. It calls that
// function with mu held.
func (r *router) await(done <-chan struct{}, ready func() bool) {
	for {
		r.mu.Lock()
		isReady, changed := ready(), r.changed
		r.mu.Unlock()
		if isReady {
			return
		}
		select {
		case <-changed:
		case <-done:
			return
		}
	}
}

// superseded reports whether a stream should move to the current route. The arguments are the route
// that the stream was opened on, and the address of the member that it reached. A stream that isn't
// on the current route should move in two cases:
//
//   - Its route is a pinned one that has been given up.
//   - Its route is the round-robin route, which has a bad member, and the stream's member is not
//     among those that responded in time.
func (r *router) superseded(on *Route, address string) bool {
	if on == r.current.Load() {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return on.pinned() || on.outrun != nil && !slices.Contains(on.outrun.prompt, address)
}
