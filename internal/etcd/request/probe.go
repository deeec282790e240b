package request

import (
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

const (
	// verifyWait is how long a new client waits for an unresponsive member's probe, unless its
	// other requests are slow too.
	verifyWait = 500 * time.Millisecond

	// probeInterval is the shortest time between two rounds of probes.
	probeInterval = time.Second

	// probeTimeout is how long a member may take to respond to a probe.
	probeTimeout = time.Minute

	// probeLoginInterval is the shortest time between two logins that only serve to identify a
	// cluster which the client already rejects.
	probeLoginInterval = 30 * time.Second

	// noLease makes a probe check only the cluster ID.
	noLease = 0
)

// probes holds the state of the requests that ask each endpoint which cluster it belongs to. They
// are needed because the cluster IDs in ordinary responses are not enough to detect a second
// cluster:
//
//   - Errors carry no ID, so a cluster that rejects the client's auth token would go unnoticed.
//   - Clusters that were started with the same flags share an ID.
//
// The client therefore probes every endpoint before it uses its first lease, and again after a
// member has rejected its auth token. Clusters that share an ID and reject each other's auth tokens
// are not detected, because telling them apart takes repeated logins.
type probes struct {
	dialing sync.Map // endpoint -> chan struct{}, which is full while a probe dials it

	mu       sync.Mutex      // guards verified
	verified <-chan struct{} // closed when [Conn.Verify] no longer blocks; nil before its first call
}

// Verify must be called with each newly granted lease before it is used. The first call checks that
// every endpoint knows the lease, and all calls block until that check is done. An unresponsive
// member delays them only briefly, and its late response still counts. Verify returns the result of
// [Conn.Usable], except that with a single endpoint it does nothing and returns nil.
func (c *Conn) Verify(limit Limit, lease int64) error {
	if len(c.Etcd.Endpoints()) < 2 {
		return nil
	}
	patience := min(max(verifyWait, 4*c.Delay()), time.Until(limit.Deadline)/2)
	c.probes.mu.Lock()
	if c.probes.verified == nil {
		ctx, done := context.WithTimeout(c.life, patience)
		c.probes.verified = ctx.Done()
		c.cluster.beginProbes(0)
		c.tasks.Go(func() {
			defer done()
			c.probeEndpoints(lease)
		})
	}
	verified := c.probes.verified
	c.probes.mu.Unlock()
	select {
	case <-verified:
	case <-limit.Ctx.Done():
	}
	return c.Usable()
}

// recheck compares the cluster IDs of all endpoints in the background, at most once per
// [probeInterval].
func (c *Conn) recheck() {
	if c.cluster.beginProbes(probeInterval) {
		c.tasks.Go(func() { c.probeEndpoints(noLease) })
	}
}

// probeEndpoints finds out which cluster each endpoint belongs to. It only reads, and on a healthy
// cluster none of its requests fails.
func (c *Conn) probeEndpoints(lease int64) {
	ctx, cancel := context.WithTimeout(c.life, probeTimeout)
	defer cancel()
	endpoints := c.Etcd.Endpoints()
	// gRPC doesn't let a request choose its member, so each endpoint gets its own connection.
	members := make([]*grpc.ClientConn, len(endpoints))
	witnesses := make(chan *grpc.ClientConn, len(endpoints))
	var probes sync.WaitGroup
	for i, endpoint := range endpoints {
		probes.Go(func() {
			if members[i] = c.dial(ctx, endpoint); members[i] != nil {
				c.probe(c.authTokens.mark(ctx), members[i], lease, witnesses)
			}
		})
	}
	probes.Wait()
	for _, member := range members {
		if member != nil {
			member.Close()
		}
	}
}

// dial connects to one endpoint. It returns nil if that fails or ctx is done.
//
// With grpc.WithBlock, clientv3 keeps dialing a member that is down, and only closing the etcd
// client is sure to stop it. Nothing waits for the goroutine, but each endpoint has at most one.
func (c *Conn) dial(ctx context.Context, endpoint string) *grpc.ClientConn {
	stored, _ := c.probes.dialing.LoadOrStore(endpoint, make(chan struct{}, 1))
	busy := stored.(chan struct{})
	select {
	case busy <- struct{}{}:
	case <-ctx.Done():
		return nil
	}
	dialed := make(chan *grpc.ClientConn)
	go func() {
		member, _ := c.Etcd.Dial(endpoint) // nil on error
		<-busy
		select {
		case dialed <- member:
		case <-ctx.Done():
			if member != nil {
				member.Close()
			}
		}
	}()
	select {
	case member := <-dialed:
		return member
	case <-ctx.Done():
		return nil
	}
}

// probe checks one member. If the member knows the lease, probe sends it to witnesses, so that
// probes that miss the lease can ask it whether the lease is still alive.
func (c *Conn) probe(ctx context.Context, member *grpc.ClientConn, lease int64, witnesses chan *grpc.ClientConn) {
	header, missing, err := lookUp(ctx, member, lease)
	if AuthTokenRejected(err) {
		header = c.headerOfRejection(ctx, member)
	}
	if c.observeCluster(header.GetClusterId()) != nil || err != nil {
		return
	}
	if !missing {
		witnesses <- member
	} else if confirmMissing(ctx, member, lease, witnesses) {
		c.OnDataLost(c.cluster.observeSharedID())
	}
}

// lookUp asks a member about a lease. It returns the response header, and whether the lease is
// unknown to the member. With [noLease], it only fetches a header.
func lookUp(ctx context.Context, member *grpc.ClientConn, lease int64) (header *pb.ResponseHeader, missing bool, err error) {
	if lease == noLease {
		resp, err := withoutLogin(ctx, pb.NewKVClient(member).Txn, &pb.TxnRequest{})
		return resp.GetHeader(), false, err
	}
	resp, err := withoutLogin(ctx, pb.NewLeaseClient(member).LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: lease})
	return resp.GetHeader(), err == nil && resp.TTL < 0, err
}

// confirmMissing reports whether a member that has missed a lease belongs to another cluster. A
// member of the same cluster can miss a lease that was granted a moment ago, so a linearizable read
// first makes it catch up. The lease may also have expired or been revoked, so it must be seen
// alive between two misses.
func confirmMissing(ctx context.Context, member *grpc.ClientConn, lease int64, witnesses chan *grpc.ClientConn) bool {
	missing := func() bool {
		_, missing, _ := lookUp(ctx, member, lease)
		return missing
	}
	read := &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: &pb.RangeRequest{Key: []byte{0}, CountOnly: true}}}
	_, err := withoutLogin(ctx, pb.NewKVClient(member).Txn, &pb.TxnRequest{Success: []*pb.RequestOp{read}})
	caughtUp := err == nil || errors.Is(Error(err), rpctypes.ErrPermissionDenied) // etcd checks permissions last
	return caughtUp && missing() && isAlive(ctx, lease, witnesses) && missing()
}

// isAlive waits for a member that has found the lease, and reports whether it still finds it.
func isAlive(ctx context.Context, lease int64, witnesses chan *grpc.ClientConn) bool {
	select {
	case witness := <-witnesses:
		witnesses <- witness // other probes may need it too
		_, missing, err := lookUp(ctx, witness, lease)
		return err == nil && !missing
	case <-ctx.Done():
		return false
	}
}

// headerOfRejection returns a response header from a member that rejects the client's auth token,
// or nil. It opens a watch, which is the only request that etcd rejects with a header.
//
// Without [ShareAuthToken], opening the watch costs a login. While such a client waits for one of
// two clusters to disappear, it therefore skips the watch if it has logged in within
// [probeLoginInterval], and assumes that both clusters are still there.
func (c *Conn) headerOfRejection(ctx context.Context, member *grpc.ClientConn) *pb.ResponseHeader {
	if c.LogsInPerStream() && c.cluster.err() != nil && c.authTokens.perStream.loggedInSince(time.Now().Add(-probeLoginInterval)) {
		c.cluster.restartCountdown()
		return nil
	}
	stream, err := pb.NewWatchClient(member).Watch(ctx) // closed along with member
	if err != nil {
		return nil
	}
	c.authTokens.streamOpened()
	create := &pb.WatchCreateRequest{Key: []byte{0}}
	stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}) // Recv reports a failure
	rejection, _ := stream.Recv()
	return rejection.GetHeader()
}
