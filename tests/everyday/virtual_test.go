package everyday

import (
	"context"
	"fmt"
	"maps"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Timings of etcd with its default flags.
const (
	startupTime = time.Second
	loginTime   = 80 * time.Millisecond
	requestTime = time.Millisecond
	timeSlice   = 10 * time.Millisecond // of Go's scheduler, which makes concurrent logins share a CPU
)

// A virtualCluster is an in-memory etcd behind real gRPC servers. It adds what package memetcd
// leaves to its caller: elections, restarts, and a finite capacity.
type virtualCluster struct {
	etcd     *memetcd.Cluster
	members  [members]*virtualMember
	networks [groups]valve
	life     context.Context // canceled when the test is over
	timers   sync.WaitGroup
	streams  atomic.Int64 // how many streams the clients under test have open
	front    *route       // the only endpoint of the clients under test, or nil

	// unforwarded is set while the followers can't reach the etcd leader's peer port. Raft still
	// works over the connections that the leader opens.
	unforwarded atomic.Bool

	// certified is set if the clients under test have a certificate that names no etcd user, so
	// that etcd denies a request without an auth token instead of asking for one.
	certified atomic.Bool

	// identified is set if all clients have a certificate that names the service's user.
	identified atomic.Bool

	// roleChanges counts the permissions that were granted, and stands in for etcd's auth revision.
	roleChanges atomic.Int64

	// A member finishes a login or a write even if the client has given up.
	applying  chan struct{} // full while the cluster applies a write
	loginTime atomic.Int64  // how much CPU time a login takes, in nanoseconds
	writeTime atomic.Int64  // how long a write takes, in nanoseconds

	mu       sync.Mutex     // guards all below, and the fields of virtualMember that say so
	failures map[string]int // RPCs that failed, by method and error
	sent     map[string]int // messages from the clients under test, by kind
	proposed int            // how many of those were writes
}

type virtualMember struct {
	*memetcd.Member
	cluster *virtualCluster
	routes  [groups]*route
	process valve
	stops   []func() // stop the gRPC servers; used only by the goroutine that causes failures

	cores    chan struct{} // holds a value for each running login
	distance time.Duration // added to each round trip of the clients under test
	lag      atomic.Int64  // how late the member applies commits, in nanoseconds

	requested atomic.Pointer[time.Time] // when a client under test last sent it a unary request

	// Guarded by cluster.mu:
	up     bool            // running, not frozen and not isolated
	tokens map[string]bool // auth tokens issued since the member started
}

// cores is how many logins a member can check in parallel.
const cores = 2

func newVirtualCluster(t *testing.T, s situation) *virtualCluster {
	c := &virtualCluster{etcd: memetcd.New(memetcd.Config{Members: members}), applying: make(chan struct{}, 1), failures: map[string]int{}, sent: map[string]int{}}
	life, cancel := context.WithCancel(context.Background())
	c.life = life
	c.loginTime.Store(int64(loginTime))
	for i, member := range c.etcd.Members() {
		m := &virtualMember{Member: member, cluster: c, up: true, cores: make(chan struct{}, cores), distance: s.latency[i]}
		for g := range groups {
			m.routes[g] = newRoute(&c.networks[g], &m.process)
		}
		m.routes[subjects].distance = m.distance
		m.lag.Store(int64(s.commitTime))
		c.members[i] = m
		m.serve()
	}
	t.Cleanup(func() {
		cancel()
		c.writeTime.Store(0)
		c.timers.Wait()
		for _, m := range c.members {
			m.shutDown()
			for _, r := range m.routes {
				routes.Delete(r.address.String())
			}
		}
		c.etcd.Close()
	})
	if s.front != nil {
		c.front = s.front(t, c)
		t.Cleanup(func() { routes.Delete(c.front.address.String()) })
	}
	return c
}

func (m *virtualMember) serve() {
	m.cluster.mu.Lock()
	m.tokens = map[string]bool{}
	m.cluster.mu.Unlock()
	for g, r := range m.routes {
		h := handler{m, group(g)}
		m.stops = append(m.stops, m.Serve(r.listen(), grpc.UnaryInterceptor(h.unary), grpc.StreamInterceptor(h.stream),
			grpc.ReadBufferSize(4<<10), grpc.WriteBufferSize(4<<10)))
	}
}

func (m *virtualMember) shutDown() {
	for _, stop := range m.stops {
		stop()
	}
	m.stops = nil
}

func (c *virtualCluster) endpoints(g group) (all []string) {
	if g == subjects && c.front != nil {
		return []string{c.front.address.String()}
	}
	for _, m := range c.members {
		all = append(all, m.routes[g].address.String())
	}
	return all
}

func (c *virtualCluster) adminEndpoints() []string { return c.endpoints(bystanders) }

// issueCertificate only makes the members act as if they had seen a certificate, because the
// in-memory network has no TLS.
func (c *virtualCluster) issueCertificate() identity {
	c.identified.Store(true)
	return identity{}
}

func (c *virtualCluster) leader() int { return int(c.etcd.Leader().ID) - 1 }

func (c *virtualCluster) stop(i int) {
	if i == c.leader() {
		c.etcd.ElectLeader() // a leader that shuts down transfers its leadership
	}
	c.kill(i)
}

func (c *virtualCluster) kill(is ...int) {
	for _, i := range is {
		c.members[i].Pause()
		c.members[i].shutDown()
	}
	c.setUp(false, is...)
}

func (c *virtualCluster) start(is ...int) {
	time.Sleep(startupTime)
	c.mu.Lock()
	elect := !c.hasQuorum()
	c.mu.Unlock()
	if elect { // before the old leader resumes, which would expire the leases that an election renews
		leader := c.members[c.leader()]
		leader.Isolate(true)
		defer leader.Isolate(false)
	}
	for _, i := range is {
		c.members[i].Resume(0)
	}
	if elect {
		c.etcd.ElectLeader()
	}
	for _, i := range is {
		c.members[i].serve()
	}
	c.setUp(true, is...)
	time.Sleep(requestTime)
}

func (c *virtualCluster) freeze(i int) {
	c.members[i].process.shut()
	c.members[i].Pause()
	c.setUp(false, i)
}

func (c *virtualCluster) thaw(i int) {
	c.members[i].Resume(0)
	c.members[i].process.open()
	c.setUp(true, i)
}

func (c *virtualCluster) isolate(i int) {
	c.members[i].Isolate(true)
	c.setUp(false, i)
}

func (c *virtualCluster) rejoin(i int) {
	c.members[i].Isolate(false)
	c.setUp(true, i)
}

// hasQuorum requires c.mu.
func (c *virtualCluster) hasQuorum() bool {
	up := 0
	for _, m := range c.members {
		if m.up {
			up++
		}
	}
	return up > members/2
}

// setUp records that members have joined or left the quorum, and schedules the consequences.
func (c *virtualCluster) setUp(up bool, is ...int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, i := range is {
		c.members[i].up = up
	}
	if up {
		return
	}
	c.timers.Go(func() {
		// Just before the followers would start to reject requests that require a leader.
		syncutil.Sleep(c.life, memetcd.ElectionTime-1)
		c.mu.Lock()
		defer c.mu.Unlock()
		if !c.members[c.leader()].up {
			c.etcd.ElectLeader()
		}
	})
}

func (c *virtualCluster) slowDown(i int, lag time.Duration) { c.members[i].lag.Store(int64(lag)) }

func (c *virtualCluster) stall(g group) { c.networks[g].shut() }

// dropPackets makes the network of the clients under test lose every packet for a while.
func (c *virtualCluster) dropPackets(d time.Duration) {
	c.networks[subjects].dropping.Store(true)
	time.Sleep(d)
	c.networks[subjects].dropping.Store(false)
}

func (c *virtualCluster) sever(g group) {
	for _, m := range c.members {
		m.routes[g].sever(true)
	}
}

func (c *virtualCluster) heal(g group) {
	for _, m := range c.members {
		m.routes[g].sever(false)
	}
	c.networks[g].open()
}

// complaints reports every failed RPC that its client did not cancel, which covers both etcd's
// alert and the warnings that it logs for failed proposals.
func (c *virtualCluster) complaints() (all []string) {
	for failure, n := range c.take(c.failures) {
		all = append(all, fmt.Sprintf("%d × %s", n, failure))
	}
	return all
}

// proposals returns how many writes the clients under test have sent.
func (c *virtualCluster) proposals() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.proposed
}

func (c *virtualCluster) take(counts map[string]int) map[string]int {
	c.mu.Lock()
	defer c.mu.Unlock()
	defer clear(counts)
	return maps.Clone(counts)
}

// A handler intercepts the RPCs that one group of clients sends to one member.
type handler struct {
	*virtualMember
	group group
}

func (h handler) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (resp any, err error) {
	defer func() {
		// etcd neither logs nor counts these errors of a read.
		if !isRead(req) || err != rpctypes.ErrGRPCPermissionDenied && err != rpctypes.ErrGRPCUserEmpty {
			h.record(ctx, info.FullMethod, err)
		}
	}()
	if h.receive(info.FullMethod); h.group == subjects {
		h.requested.Store(new(time.Now()))
	}
	if _, isLogin := req.(*pb.AuthenticateRequest); h.group == subjects && h.cluster.certified.Load() && !isLogin &&
		metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC) == nil {
		return nil, rpctypes.ErrGRPCPermissionDenied
	}
	ctx = h.identify(ctx)
	if err := h.Admit(ctx); err != nil {
		return nil, err
	}

	roleChanges := h.cluster.roleChanges.Load()
	if err := h.work(ctx, req); err != nil {
		return nil, err
	}
	if writesKeys(req) && h.cluster.roleChanges.Load() != roleChanges {
		return nil, rpctypes.ErrGRPCAuthOldRevision
	}

	resp, err = serve(ctx, req)
	if _, ok := req.(*pb.AuthRoleGrantPermissionRequest); ok && err == nil {
		h.cluster.roleChanges.Add(1)
	}
	if login, ok := resp.(*pb.AuthenticateResponse); ok && err == nil {
		h.cluster.mu.Lock()
		for _, m := range h.cluster.members {
			m.tokens[login.Token] = true
		}
		h.cluster.mu.Unlock()
	}
	h.respond()
	return resp, err
}

func (h handler) stream(server any, s grpc.ServerStream, info *grpc.StreamServerInfo, serve grpc.StreamHandler) (err error) {
	defer func() { h.record(s.Context(), info.FullMethod, err) }()
	if h.group == subjects {
		h.cluster.streams.Add(1)
		defer h.cluster.streams.Add(-1)
	}
	return serve(server, serverStream{s, h.identify(s.Context()), h, info.FullMethod})
}

func isRead(req any) bool {
	txn, _ := req.(*pb.TxnRequest)
	_, isRange := req.(*pb.RangeRequest)
	return isRange || len(txn.GetSuccess()) == 1 && txn.Success[0].GetRequestRange() != nil && len(txn.Failure) == 0
}

// isWrite reports whether a request goes through the Raft log.
func isWrite(req any) bool {
	switch r := req.(type) {
	case *pb.TxnRequest:
		return slices.ContainsFunc(slices.Concat(r.Success, r.Failure), func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
	case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest:
		return true
	}
	return false
}

// writesKeys reports whether a request can change keys, so that etcd checks the user's permissions
// when it applies the request.
func writesKeys(req any) bool {
	_, isGrant := req.(*pb.LeaseGrantRequest)
	return isWrite(req) && !isGrant
}

// work blocks for as long as a request occupies the cluster.
func (h handler) work(ctx context.Context, req any) error {
	c := h.cluster
	switch req.(type) {
	case *pb.RangeRequest:
		// A read waits for a core in gRPC and in Raft, behind the logins.
		for range 2 {
			h.cores <- struct{}{}
			<-h.cores
		}
	case *pb.LeaseTimeToLiveRequest:
		return h.forwardToLessor(ctx)
	case *pb.AuthenticateRequest:
		// A login is a linearizable read, a password check and a proposal.
		if _, err := h.Range(ctx, &pb.RangeRequest{Key: []byte{0}}); ctx.Err() != nil || err == rpctypes.ErrGRPCLeaderChanged {
			return err
		}
		for range time.Duration(c.loginTime.Load()) / timeSlice {
			h.cores <- struct{}{}
			syncutil.Sleep(c.life, timeSlice)
			<-h.cores
		}
		if err := h.forward(ctx); err != nil {
			return err
		}
	}
	if isWrite(req) && h.group == subjects {
		c.mu.Lock()
		c.proposed++
		c.mu.Unlock()
	}
	// A read waits until the writes ahead of it have been applied.
	c.applying <- struct{}{}
	if isWrite(req) {
		time.Sleep(time.Duration(c.writeTime.Load()))
	}
	<-c.applying
	time.Sleep(time.Duration(h.lag.Load()))
	return nil
}

// identify returns a request's context with the credentials that the member sees.
func (h handler) identify(ctx context.Context) context.Context {
	if h.cluster.identified.Load() {
		ctx = memetcd.WithCertificate(ctx, user)
	}
	return h.checkToken(ctx)
}

// checkToken invalidates an auth token that the member forgot when it restarted.
func (h handler) checkToken(ctx context.Context) context.Context {
	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	if token := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC); len(token) > 0 && !h.tokens[token[0]] {
		md, _ := metadata.FromIncomingContext(ctx)
		md.Set(rpctypes.TokenFieldNameGRPC, "forgotten")
		ctx = metadata.NewIncomingContext(ctx, md)
	}
	return ctx
}

// forward drops a request if the leader has failed and no election has happened yet, as etcd does
// with everything but reads. Package memetcd does the same for writes.
func (h handler) forward(ctx context.Context) error {
	h.cluster.mu.Lock()
	lost := !h.cluster.members[h.cluster.leader()].up
	h.cluster.mu.Unlock()
	if lost {
		syncutil.Sleep(ctx, memetcd.RequestTimeout)
		return rpctypes.ErrGRPCTimeout
	}
	return nil
}

// forwardToLessor is like [handler.forward] for a lease request, which bypasses Raft.
func (h handler) forwardToLessor(ctx context.Context) error {
	if c := h.cluster; c.unforwarded.Load() && h.virtualMember != c.members[c.leader()] {
		syncutil.Sleep(ctx, memetcd.RequestTimeout)
		return rpctypes.ErrGRPCTimeout
	}
	return h.forward(ctx)
}

// receive counts a message and delays it.
func (h handler) receive(method string) {
	if h.group == subjects {
		h.cluster.mu.Lock()
		h.cluster.sent[path.Base(method)]++
		h.cluster.mu.Unlock()
	}
	time.Sleep(requestTime)
}

// respond delays a response by the network's latency.
func (h handler) respond() {
	if h.group == subjects {
		time.Sleep(h.distance)
	}
}

func (h handler) record(ctx context.Context, method string, err error) {
	if err != nil && (ctx.Err() == nil || status.Code(err) == codes.FailedPrecondition) {
		h.cluster.mu.Lock()
		defer h.cluster.mu.Unlock()
		h.cluster.failures[fmt.Sprint(path.Base(method), ": ", err)]++
	}
}

type serverStream struct {
	grpc.ServerStream
	ctx     context.Context
	handler handler
	method  string
}

func (s serverStream) Context() context.Context { return s.ctx }

func (s serverStream) RecvMsg(m any) error {
	err := s.ServerStream.RecvMsg(m)
	if err != nil {
		return err
	}
	s.handler.receive(s.method)
	if _, ok := m.(*pb.LeaseKeepAliveRequest); ok {
		return s.handler.forwardToLessor(s.ctx)
	}
	return nil
}

func (s serverStream) SendMsg(m any) error {
	s.handler.respond()
	return s.ServerStream.SendMsg(m)
}
