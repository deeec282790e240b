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
	// verifyWait is how long [Checker.Verify] waits for an unresponsive member. Verify waits longer
	// if the client's other requests are slow too.
	verifyWait = 500 * time.Millisecond

	// checkInterval is the shortest time between two checks of all endpoints.
	checkInterval = time.Second

	// checkTimeout is how long a member may take to respond to an identity check.
	checkTimeout = time.Minute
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
	c.verifying.Do(func() {
		wait := min(max(verifyWait, 4*c.config.Members.Delay()), time.Until(deadline)/2)
		waiting, done := context.WithTimeout(c.config.Life, wait)
		c.verified = waiting.Done()
		c.config.Tasks.Go(func() {
			defer done()
			witnesses := make(chan *member.Route, len(routes))
			c.checkEach(routes, func(ctx context.Context, on *member.Route) { c.checkLease(ctx, on, lease, witnesses) })
		})
	})
	select {
	case <-c.verified:
	case <-ctx.Done():
	}
	return c.Conflict()
}

// Recheck compares the cluster IDs of all endpoints in the background, at most once a second.
func (c *Checker) Recheck() {
	if routes := c.config.Members.Routes(); (len(routes) > 1 || c.Conflict() != nil) && c.cluster.beginChecks() {
		c.config.Tasks.Go(func() { c.checkEach(routes, c.checkID) })
	}
}

// CheckRoute checks the cluster ID of one endpoint in the background. A single endpoint needs no
// check, because it gets every request.
func (c *Checker) CheckRoute(on *member.Route) {
	if len(c.config.Members.Routes()) > 1 {
		c.config.Tasks.Go(func() { c.checkEach([]*member.Route{on}, c.checkID) })
	}
}

// checkEach runs an identity check on each route that is connected or about to be.
func (c *Checker) checkEach(routes []*member.Route, check func(context.Context, *member.Route)) {
	ctx, cancel := context.WithTimeout(c.config.Life, checkTimeout)
	defer cancel()
	var checks sync.WaitGroup
	for _, on := range routes {
		checks.Go(func() {
			if c.config.Members.Connected(ctx, on) {
				check(ctx, on)
			}
		})
	}
	checks.Wait()
}

// checkID checks a member's cluster ID, without an auth token. It asks for a watch, which is the
// only request that etcd rejects with a header.
func (c *Checker) checkID(ctx context.Context, on *member.Route) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := on.Watch.Watch(ctx)
	if err != nil {
		return
	}
	create := &pb.WatchCreateRequest{Key: []byte{0}}
	stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv reports a failure
	resp, _ := stream.Recv()
	c.observeCluster(resp.GetHeader().GetClusterId()) // reports a conflict to OnDataLost
}

// checkLease checks that a member knows a lease. If it does, its route is sent to the witnesses
// channel, so that the checks of other members can ask it whether the lease is still alive. On a
// healthy cluster, none of the requests fails.
func (c *Checker) checkLease(ctx context.Context, on *member.Route, lease int64, witnesses chan *member.Route) {
	began := time.Now()
	resp, err := c.timeToLive(ctx, on, lease)
	if err != nil {
		if failure.AuthTokenRejected(err) {
			c.checkID(ctx, on)
		}
		return
	}
	c.config.Members.Measure(on, time.Since(began))
	switch {
	case c.observeCluster(resp.Header.GetClusterId()) != nil:
	case resp.TTL >= 0:
		witnesses <- on
	case c.confirmMissing(ctx, on, lease, witnesses):
		c.config.OnDataLost(c.cluster.observeSharedID())
	}
}

func (c *Checker) timeToLive(ctx context.Context, on *member.Route, lease int64) (*pb.LeaseTimeToLiveResponse, error) {
	resp, err := on.Lease.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: lease}, c.config.AuthToken()...)
	return resp, failure.Error(err)
}

// confirmMissing reports whether a member that didn't find the lease belongs to another cluster. It
// rules out the other explanations:
//
//   - The member is lagging, and the lease was granted a moment ago. A linearizable read before
//     each question makes the member catch up.
//   - The lease has expired, or a late duplicate of its grant has brought it back. The member and a
//     witness are asked in turn, and must disagree three times in a row.
func (c *Checker) confirmMissing(ctx context.Context, on *member.Route, lease int64, witnesses chan *member.Route) bool {
	var witness *member.Route
	select {
	case witness = <-witnesses:
		witnesses <- witness // other checks may need it too
	case <-ctx.Done():
		return false
	}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte{0}, CountOnly: true}}}
	for range 3 {
		_, err := on.KV.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{read}}, c.config.AuthToken()...)
		if err != nil && !errors.Is(failure.Error(err), rpctypes.ErrPermissionDenied) { // etcd checks permissions last
			return false
		}
		if resp, err := c.timeToLive(ctx, on, lease); err != nil || resp.TTL >= 0 {
			return false
		}
		if resp, err := c.timeToLive(ctx, witness, lease); err != nil || resp.TTL < 0 {
			return false
		}
	}
	return true
}
