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
	// verifyWait is how long [Conn.Verify] waits for an unresponsive member. Verify waits longer if
	// the client's other requests are slow too.
	verifyWait = 500 * time.Millisecond

	// probeInterval is the shortest time between two rounds of probes.
	probeInterval = time.Second

	// verifyTimeout is how long a member may take to respond to a probe.
	verifyTimeout = time.Minute

	// probeLoginInterval is the shortest time between logins for probes while the endpoints are
	// known to belong to two clusters; see [Conn.headerOfRejection].
	probeLoginInterval = 30 * time.Second

	// noLease makes a probe check only the cluster ID.
	noLease = 0
)

// probes holds the state of the requests that ask each endpoint which cluster it belongs to. These
// probes are separate from those of a [comparison]. They are needed because the cluster IDs in
// ordinary responses are not enough to detect a second cluster:
//
//   - Errors carry no ID, so a cluster that rejects the client's auth token would go unnoticed.
//   - Clusters that were started with the same flags share an ID.
//
// The client therefore probes every endpoint before it uses its first lease, and again after a
// member has rejected its auth token. Clusters that share an ID and reject each other's auth tokens
// are not detected, because telling them apart takes repeated logins.
type probes struct {
	dialing sync.Map // endpoint -> chan struct{}, which is full while a probe dials it

	mu       sync.Mutex      // guards the fields below
	early    *connections    // opened by [Conn.Predial] for the first call of Verify, or nil
	verified <-chan struct{} // closed when [Conn.Verify] no longer blocks; nil before its first call
}

// Predial starts to open the connections that the first call of [Conn.Verify] needs, so that they
// are ready when the first lease is granted. The caller must call the returned function after
// Verify, or once it knows that the grant has failed.
func (c *Conn) Predial() (done func()) {
	c.probes.mu.Lock()
	defer c.probes.mu.Unlock()
	if c.probes.verified != nil || c.probes.early != nil || len(c.Etcd.Endpoints()) < 2 {
		return func() {}
	}
	early := c.dialEndpoints()
	c.probes.early = early
	return func() {
		c.probes.mu.Lock()
		defer c.probes.mu.Unlock()
		if c.probes.early == early {
			c.probes.early = nil
			early.close()
		}
	}
}

// Verify must be called with each newly granted lease before it is used. The first call checks that
// every endpoint knows the lease, and all calls block until that check is done. An unresponsive
// member delays the calls only briefly, and its response is still checked if it arrives later.
// Verify returns the result of [Conn.Usable]. With a single endpoint, it checks nothing and returns
// nil.
//
// The check also measures the members' distances, as the time between the first response and the
// last.
func (c *Conn) Verify(limit Limit, lease int64) error {
	if len(c.Etcd.Endpoints()) < 2 {
		c.measure(0)
		return nil
	}
	patience := min(max(verifyWait, 4*c.Delay()), time.Until(limit.Deadline)/2)
	c.probes.mu.Lock()
	if c.probes.verified == nil {
		ctx, done := context.WithTimeout(c.life, patience)
		c.probes.verified = ctx.Done()
		c.cluster.beginProbes(0)
		members := c.probes.early
		if c.probes.early = nil; members == nil {
			members = c.dialEndpoints()
		}
		c.measure(0)
		c.tasks.Go(func() {
			defer done()
			first := sync.OnceValue(time.Now)
			c.probeEndpoints(members, lease, func() {
				if behind := time.Since(first()); behind <= maxTolerance { // otherwise the member is bad, not far away
					c.measure(behind)
				}
			})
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
		c.tasks.Go(func() { c.probeEndpoints(c.dialEndpoints(), noLease, func() {}) })
	}
}

// connections has one connection to each endpoint, because gRPC doesn't let a request choose its
// member.
type connections struct {
	ctx     context.Context // done when the connections are about to be closed
	close   context.CancelFunc
	members []chan *grpc.ClientConn // each receives one connection, or nil if dialing fails
}

// dialEndpoints dials every endpoint in the background. The caller must close the result.
func (c *Conn) dialEndpoints() *connections {
	all := &connections{}
	all.ctx, all.close = context.WithCancel(c.life)
	for _, endpoint := range c.Etcd.Endpoints() {
		dialed := make(chan *grpc.ClientConn, 1)
		all.members = append(all.members, dialed)
		c.tasks.Go(func() {
			member := c.dial(all.ctx, endpoint)
			if dialed <- member; member != nil {
				<-all.ctx.Done()
				member.Close()
			}
		})
	}
	return all
}

// probeEndpoints finds out which cluster each endpoint belongs to, and then closes the connections.
// It calls the responded function after each member's first response. It only reads, and on a
// healthy cluster none of its requests fails.
func (c *Conn) probeEndpoints(all *connections, lease int64, responded func()) {
	defer all.close()
	ctx, cancel := context.WithTimeout(all.ctx, verifyTimeout)
	defer cancel()
	witnesses := make(chan *grpc.ClientConn, len(all.members))
	var probes sync.WaitGroup
	for _, dialed := range all.members {
		probes.Go(func() {
			select {
			case member := <-dialed:
				if member != nil {
					c.probe(c.authTokens.mark(ctx), member, lease, witnesses, responded)
				}
			case <-ctx.Done():
			}
		})
	}
	probes.Wait()
}

// dial connects to one endpoint. It returns nil if that fails or ctx is done.
//
// With grpc.WithBlock, clientv3 keeps dialing a member that is down, and only closing the etcd
// client is sure to stop it. The goroutine that dials can therefore outlive this call, and nothing
// waits for it. Each endpoint has at most one such goroutine.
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
		if <-busy; member != nil {
			member.Connect() // since 3.7, Dial leaves that to the first request
		}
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

// probe checks which cluster one member belongs to. If the member knows the lease, probe sends the
// member's connection to the witnesses channel. A probe whose own member doesn't know the lease can
// then ask that witness whether the lease is still alive.
func (c *Conn) probe(ctx context.Context, member *grpc.ClientConn, lease int64, witnesses chan *grpc.ClientConn, responded func()) {
	header, missing, err := lookUp(ctx, member, lease)
	if err == nil {
		responded()
	}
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

// confirmMissing reports whether a member that didn't find the lease belongs to another cluster. It
// rules out two other explanations:
//
//   - The member is lagging, and the lease was granted a moment ago. A linearizable read first
//     makes the member catch up.
//   - The lease has expired or was revoked. The member is asked twice, and a witness must find the
//     lease alive in between.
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
// Without [ShareAuthToken], opening the watch costs a login. Such a client limits these logins
// while it waits for one of two clusters to disappear. If it has logged in within
// [probeLoginInterval], it skips the watch and assumes that both clusters are still there.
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
