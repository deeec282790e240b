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

// A virtualMember is a member of a virtualCluster. It has a gRPC server for each group of clients.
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
	c := &virtualCluster{
		etcd:     memetcd.New(memetcd.Config{Members: members}),
		applying: make(chan struct{}, 1),
		failures: map[string]int{},
		sent:     map[string]int{},
	}
	life, cancel := context.WithCancel(context.Background())
	c.life = life
	c.loginTime.Store(int64(loginTime))

	for i, member := range c.etcd.Members() {
		m := c.newMember(member, s.latency[i])
		m.lag.Store(int64(s.commitTime))
		c.members[i] = m
		m.serve()
	}
	t.Cleanup(func() {
		cancel()
		c.shutDown()
	})

	if s.front != nil {
		c.front = s.front(t, c)
		t.Cleanup(c.front.remove)
	}
	return c
}

func (c *virtualCluster) newMember(member *memetcd.Member, distance time.Duration) *virtualMember {
	m := &virtualMember{
		Member:   member,
		cluster:  c,
		up:       true,
		cores:    make(chan struct{}, cores),
		distance: distance,
	}

	for g := range groups {
		m.routes[g] = newRoute(&c.networks[g], &m.process)
	}
	m.routes[subjects].distance = distance
	return m
}

// shutDown stops all members, once c.life is canceled.
func (c *virtualCluster) shutDown() {
	c.writeTime.Store(0)
	c.timers.Wait()

	for _, m := range c.members {
		m.shutDown()
		for _, r := range m.routes {
			r.remove()
		}
	}
	c.etcd.Close()
}

// serve starts the member's gRPC servers. A member that starts knows no auth tokens.
func (m *virtualMember) serve() {
	m.cluster.mu.Lock()
	m.tokens = map[string]bool{}
	m.cluster.mu.Unlock()

	for g, r := range m.routes {
		h := handler{virtualMember: m, group: group(g)}
		stop := m.Serve(r.listen(),
			grpc.UnaryInterceptor(h.unary),
			grpc.StreamInterceptor(h.stream),
			grpc.ReadBufferSize(bufferSize),
			grpc.WriteBufferSize(bufferSize),
		)
		m.stops = append(m.stops, stop)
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

func (c *virtualCluster) kill(indexes ...int) {
	for _, i := range indexes {
		c.members[i].Pause()
		c.members[i].shutDown()
	}
	c.markDown(indexes...)
}

func (c *virtualCluster) start(indexes ...int) {
	time.Sleep(startupTime)

	c.mu.Lock()
	elect := !c.hasQuorumLocked()
	c.mu.Unlock()
	if elect {
		// On resuming, the old leader would expire the leases that the election renews.
		leader := c.members[c.leader()]
		leader.Isolate(true)
		defer leader.Isolate(false)
	}

	for _, i := range indexes {
		c.members[i].Resume(0)
	}
	if elect {
		c.etcd.ElectLeader()
	}

	for _, i := range indexes {
		c.members[i].serve()
	}
	c.markUp(indexes...)
	time.Sleep(requestTime)
}

func (c *virtualCluster) freeze(i int) {
	c.members[i].process.shut()
	c.members[i].Pause()
	c.markDown(i)
}

func (c *virtualCluster) thaw(i int) {
	c.members[i].Resume(0)
	c.members[i].process.open()
	c.markUp(i)
}

func (c *virtualCluster) isolate(i int) {
	c.members[i].Isolate(true)
	c.markDown(i)
}

func (c *virtualCluster) rejoin(i int) {
	c.members[i].Isolate(false)
	c.markUp(i)
}

func (c *virtualCluster) hasQuorumLocked() bool {
	up := 0
	for _, m := range c.members {
		if m.up {
			up++
		}
	}
	return up > members/2
}

// markUp records that members have joined the quorum.
func (c *virtualCluster) markUp(indexes ...int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, i := range indexes {
		c.members[i].up = true
	}
}

// markDown records that members have left the quorum, which may lead to an election.
func (c *virtualCluster) markDown(indexes ...int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, i := range indexes {
		c.members[i].up = false
	}
	c.timers.Go(c.electIfLeaderStaysDown)
}

func (c *virtualCluster) electIfLeaderStaysDown() {
	// Just before the followers would start to reject requests that require a leader.
	syncutil.Sleep(c.life, memetcd.ElectionTime-time.Nanosecond)

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isLeaderDownLocked() {
		c.etcd.ElectLeader()
	}
}

func (c *virtualCluster) isLeaderDownLocked() bool { return !c.members[c.leader()].up }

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
		m.routes[g].sever()
	}
}

func (c *virtualCluster) heal(g group) {
	for _, m := range c.members {
		m.routes[g].heal()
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

// takeSent returns the messages that the clients under test have sent since the last call, by kind.
func (c *virtualCluster) takeSent() map[string]int { return c.take(c.sent) }

// take returns a copy of counts that c.mu guards, and resets them.
func (c *virtualCluster) take(counts map[string]int) map[string]int {
	c.mu.Lock()
	defer c.mu.Unlock()

	taken := maps.Clone(counts)
	clear(counts)
	return taken
}

// A handler intercepts the RPCs that one group of clients sends to one member.
type handler struct {
	*virtualMember
	group group
}

func (h handler) unary(ctx context.Context, req any, info *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (resp any, err error) {
	defer func() {
		if !isDeniedRead(req, err) {
			h.record(ctx, info.FullMethod, err)
		}
	}()

	h.receive(info.FullMethod)
	if h.group == subjects {
		h.requested.Store(new(time.Now()))
	}

	if h.isFromUnknownUser(ctx, req) {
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
	if err == nil {
		h.trackAuth(req, resp)
	}
	h.respond()
	return resp, err
}

// isFromUnknownUser reports whether a request's only credential is a certificate that names no etcd
// user.
func (h handler) isFromUnknownUser(ctx context.Context, req any) bool {
	if h.group != subjects || !h.cluster.certified.Load() {
		return false
	}

	_, isLogin := req.(*pb.AuthenticateRequest)
	hasToken := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC) != nil
	return !isLogin && !hasToken
}

// trackAuth records the role change or the auth token that a successful request has produced.
func (h handler) trackAuth(req, resp any) {
	c := h.cluster
	if _, ok := req.(*pb.AuthRoleGrantPermissionRequest); ok {
		c.roleChanges.Add(1)
	}

	if login, ok := resp.(*pb.AuthenticateResponse); ok {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, m := range c.members {
			m.tokens[login.Token] = true
		}
	}
}

func (h handler) stream(server any, s grpc.ServerStream, info *grpc.StreamServerInfo, serve grpc.StreamHandler) (err error) {
	defer func() { h.record(s.Context(), info.FullMethod, err) }()
	if h.group == subjects {
		h.cluster.streams.Add(1)
		defer h.cluster.streams.Add(-1)
	}

	return serve(server, serverStream{
		ServerStream: s,
		ctx:          h.identify(s.Context()),
		handler:      h,
		method:       info.FullMethod,
	})
}

// isDeniedRead reports whether a read failed for lack of permissions, which etcd neither logs nor
// counts.
func isDeniedRead(req any, err error) bool {
	denied := err == rpctypes.ErrGRPCPermissionDenied || err == rpctypes.ErrGRPCUserEmpty
	return denied && isRead(req)
}

// isRead reports whether a request only reads one range.
func isRead(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return true
	case *pb.TxnRequest:
		return len(r.Success) == 1 && r.Success[0].GetRequestRange() != nil && len(r.Failure) == 0
	}
	return false
}

// isWrite reports whether a request goes through the Raft log.
func isWrite(req any) bool {
	switch r := req.(type) {
	case *pb.TxnRequest:
		ops := slices.Concat(r.Success, r.Failure)
		return slices.ContainsFunc(ops, func(op *pb.RequestOp) bool { return op.GetRequestRange() == nil })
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
		_, err := h.Range(ctx, &pb.RangeRequest{Key: []byte{0}})
		if ctx.Err() != nil || err == rpctypes.ErrGRPCLeaderChanged {
			return err
		}
		h.hashPassword()
		if err := h.forward(ctx); err != nil {
			return err
		}
	}

	h.apply(req)
	return nil
}

// hashPassword uses the CPU time of a login, one time slice at a time.
func (h handler) hashPassword() {
	cpuTime := time.Duration(h.cluster.loginTime.Load())
	for range cpuTime / timeSlice {
		h.cores <- struct{}{}
		syncutil.Sleep(h.cluster.life, timeSlice)
		<-h.cores
	}
}

// apply blocks for as long as the member takes to apply a request, and counts it if it is a write.
func (h handler) apply(req any) {
	c := h.cluster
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

	token := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC)
	if len(token) == 0 || h.tokens[token[0]] {
		return ctx
	}

	md, _ := metadata.FromIncomingContext(ctx)
	md.Set(rpctypes.TokenFieldNameGRPC, "forgotten")
	return metadata.NewIncomingContext(ctx, md)
}

// forward drops a request if the leader has failed and no election has happened yet, as etcd does
// with everything but reads. Package memetcd does the same for writes.
func (h handler) forward(ctx context.Context) error {
	h.cluster.mu.Lock()
	leaderDown := h.cluster.isLeaderDownLocked()
	h.cluster.mu.Unlock()

	if leaderDown {
		return timeOut(ctx)
	}
	return nil
}

// forwardToLessor is like [handler.forward] for a lease request, which bypasses Raft.
func (h handler) forwardToLessor(ctx context.Context) error {
	if h.cluster.unforwarded.Load() && !h.leads() {
		return timeOut(ctx)
	}
	return h.forward(ctx)
}

func (h handler) leads() bool { return h.virtualMember == h.cluster.members[h.cluster.leader()] }

// timeOut waits in vain for the etcd leader's response to a dropped request.
func timeOut(ctx context.Context) error {
	syncutil.Sleep(ctx, memetcd.RequestTimeout)
	return rpctypes.ErrGRPCTimeout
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

// record counts an RPC for [virtualCluster.complaints] if it has failed.
func (h handler) record(ctx context.Context, method string, err error) {
	if err == nil {
		return
	}
	merelyCanceled := ctx.Err() != nil && status.Code(err) != codes.FailedPrecondition
	if merelyCanceled {
		return
	}

	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	failure := fmt.Sprint(path.Base(method), ": ", err)
	h.cluster.failures[failure]++
}

// A serverStream passes each of a stream's messages through its handler.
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
