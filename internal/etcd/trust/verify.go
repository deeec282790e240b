package trust

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

// The cluster IDs in ordinary responses are not enough to detect a second cluster:
//
//   - The client may never send that cluster a request.
//   - Errors carry no ID, so a cluster that rejects the client's auth token would go unnoticed.
//   - Clusters that were started with the same flags share an ID.
//
// The client therefore sends an identity check to every endpoint before it uses its first lease,
// after a member has rejected its auth token, and whenever it reconnects. Clusters that share an ID
// are detected only by the first check, and only if they accept each other's auth tokens.
const (
	// verifyWait is how long [Checker.Verify] waits for an unresponsive member. If the client's
	// other requests are slow too, it waits for verifyDelays times [member.Set.Delay].
	verifyWait   = 500 * time.Millisecond
	verifyDelays = 4

	// checkInterval is the shortest time between two checks of all endpoints.
	checkInterval = time.Second

	// checkTimeout is how long a member may take to respond to an identity check.
	checkTimeout = time.Minute

	// minDisagreements is how many times in a row two members must disagree about a lease before
	// the client concludes that they belong to different clusters.
	minDisagreements = 3
)

// Verify must be called with each newly granted lease before it is used. The first call checks that
// every endpoint knows the lease, and all calls block until that check is done or ctx is. An
// unresponsive member delays them for at most half the time until the deadline, and its response is
// still checked if it arrives later. Verify returns [Checker.Conflict].
//
// The check also gives each route its first latency. With a single endpoint, nothing is checked.
func (c *Checker) Verify(ctx context.Context, deadline time.Time, lease int64) error {
	routes := c.config.Members.Routes()
	if len(routes) < 2 {
		return nil
	}

	c.verifying.Do(func() { c.startVerifying(routes, deadline, lease) })
	select {
	case <-c.verified:
	case <-ctx.Done():
	}
	return c.Conflict()
}

// startVerifying checks in the background that every route's member knows the lease. It sets
// c.verified to a channel that is closed when the checks are done or have taken too long.
func (c *Checker) startVerifying(routes []*member.Route, deadline time.Time, lease int64) {
	wait := max(verifyWait, verifyDelays*c.config.Members.Delay())

	// The deadline is that of the grant. The call that needs the lease has about the same one, and
	// has yet to send its own request.
	wait = min(wait, time.Until(deadline)/2)

	// This context limits only the callers' wait. The checks continue after it.
	waiting, stopWaiting := context.WithTimeout(c.config.Life, wait)
	c.verified = waiting.Done()

	c.config.Tasks.Go(func() {
		defer stopWaiting()
		witnesses := make(chan *member.Route, len(routes)) // members that have found the lease
		c.checkEach(routes, func(ctx context.Context, route *member.Route) {
			c.checkLease(ctx, route, lease, witnesses)
		})
	})
}

// Recheck compares the cluster IDs of all endpoints in the background, at most once a second.
func (c *Checker) Recheck() {
	// A single endpoint gets every request, so it needs checks only during a conflict: it may be a
	// load balancer in front of both clusters.
	routes := c.config.Members.Routes()
	if len(routes) < 2 && c.Conflict() == nil {
		return
	}

	due := c.cluster.beginChecks()
	if due {
		c.config.Tasks.Go(func() { c.checkEach(routes, c.checkID) })
	}
}

// CheckRoute checks the cluster ID of one endpoint in the background. A single endpoint needs no
// check, because it gets every request.
func (c *Checker) CheckRoute(route *member.Route) {
	if len(c.config.Members.Routes()) > 1 {
		c.config.Tasks.Go(func() { c.checkEach([]*member.Route{route}, c.checkID) })
	}
}

// checkEach runs an identity check on each route that is connected or about to be.
func (c *Checker) checkEach(routes []*member.Route, check func(context.Context, *member.Route)) {
	ctx, cancel := context.WithTimeout(c.config.Life, checkTimeout)
	defer cancel()

	var checks sync.WaitGroup
	for _, route := range routes {
		checks.Go(func() {
			if c.config.Members.Connected(ctx, route) {
				check(ctx, route)
			}
		})
	}
	checks.Wait()
}

// checkID checks a member's cluster ID, without an auth token. It asks for a watch, which is the
// only request that etcd rejects with a header.
func (c *Checker) checkID(ctx context.Context, route *member.Route) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	stream, err := route.Watch.Watch(ctx)
	if err != nil {
		return
	}

	create := &pb.WatchCreateRequest{Key: []byte{0}}
	req := &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
	stream.Send(req) // a failure surfaces in Recv

	// After a failure, the ID is 0, which observeCluster ignores.
	resp, _ := stream.Recv()
	c.observeCluster(resp.GetHeader().GetClusterId()) // reports a conflict to OnDataLost
}

// checkLease checks that a member knows a lease. If it does, its route is sent to the witnesses
// channel, so that the checks of other members can ask it whether the lease is still alive. On a
// healthy cluster, none of the requests fails.
func (c *Checker) checkLease(
	ctx context.Context, route *member.Route, lease int64, witnesses chan *member.Route,
) {
	began := time.Now()
	resp, err := c.timeToLive(ctx, route, lease)
	if err != nil {
		if failure.AuthTokenRejected(err) {
			// Another cluster would reject the auth token, and errors carry no cluster ID.
			c.checkID(ctx, route)
		}
		return
	}
	c.config.Members.Measure(route, time.Since(began)) // gives the route its first latency

	conflict := c.observeCluster(resp.Header.GetClusterId())
	if conflict != nil {
		return // already reported to OnDataLost
	}
	if knowsLease(resp) {
		witnesses <- route
		return
	}

	// The member has the right cluster ID, but not the lease.
	if c.confirmMissing(ctx, route, lease, witnesses) {
		conflict = c.cluster.observeSharedID()
		c.config.OnDataLost(conflict)
	}
}

// knowsLease reports whether a member has found the lease. If it hasn't, etcd reports a TTL of -1.
func knowsLease(resp *pb.LeaseTimeToLiveResponse) bool { return resp.TTL >= 0 }

// timeToLive asks one member about a lease, without retries.
func (c *Checker) timeToLive(
	ctx context.Context, route *member.Route, lease int64,
) (*pb.LeaseTimeToLiveResponse, error) {
	req := &pb.LeaseTimeToLiveRequest{ID: lease}
	resp, err := route.Lease.LeaseTimeToLive(ctx, req, c.config.AuthToken()...)
	return resp, failure.Error(err)
}

// confirmMissing reports whether a member that didn't find the lease belongs to another cluster. It
// needs a witness, which is a member that did find the lease. If a request fails, it reports false.
func (c *Checker) confirmMissing(
	ctx context.Context, route *member.Route, lease int64, witnesses chan *member.Route,
) bool {
	var witness *member.Route
	select {
	case witness = <-witnesses:
		witnesses <- witness // other checks may need it too
	case <-ctx.Done():
		return false
	}

	// The lease may have expired, and a late duplicate of its grant may have brought it back. So
	// ask the member and the witness in turn, several times.
	for range minDisagreements {
		// A lagging member may not know a lease that was granted a moment ago.
		caughtUp := c.catchUp(ctx, route)
		if !caughtUp {
			return false
		}

		if resp, err := c.timeToLive(ctx, route, lease); err != nil || knowsLease(resp) {
			return false
		}
		if resp, err := c.timeToLive(ctx, witness, lease); err != nil || !knowsLease(resp) {
			return false
		}
	}
	return true
}

// catchUp sends a linearizable read, which makes a member catch up with its cluster, and reports
// whether the member has done so.
func (c *Checker) catchUp(ctx context.Context, route *member.Route) bool {
	read := &pb.RangeRequest{Key: []byte{0}, CountOnly: true}
	op := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: read}}
	_, err := route.KV.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{op}}, c.config.AuthToken()...)

	// A denied read counts too, because etcd checks permissions last.
	return err == nil || errors.Is(failure.Error(err), rpctypes.ErrPermissionDenied)
}
