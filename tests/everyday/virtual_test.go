package everyday

import (
	"context"
	"fmt"
	"maps"
	"path"
	"sync"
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
	electionTime   = 1900 * time.Millisecond // until a leader is replaced, or a member notices that it has none
	evictionTime   = 3 * time.Second         // from then until that member ends the streams that require a leader
	forwardTimeout = 7 * time.Second         // for a request that was forwarded to a failed leader
	startupTime    = time.Second
	loginTime      = 80 * time.Millisecond
	requestTime    = time.Millisecond
)

// A virtualCluster is an in-memory etcd behind real gRPC servers. It adds what package memetcd
// leaves to its caller: elections, restarts, and rejecting requests that require a leader.
type virtualCluster struct {
	etcd     *memetcd.Cluster
	members  [members]*virtualMember
	networks [groups]valve
	latency  time.Duration   // added for the clients under test
	life     context.Context // canceled when the test is over
	timers   sync.WaitGroup

	mu       sync.Mutex     // guards all below, and the fields of virtualMember that say so
	failures map[string]int // RPCs that failed, by method and error
	sent     map[string]int // messages from the clients under test, by kind
}

type virtualMember struct {
	*memetcd.Member
	cluster *virtualCluster
	routes  [groups]*route
	process valve
	stops   []func() // stop the gRPC servers; used only by the goroutine that causes failures

	// Guarded by cluster.mu:
	up         bool                                        // running, not frozen and not isolated
	leaderless bool                                        // the member knows that it has no leader
	tokens     map[string]bool                             // auth tokens issued since the member started
	streams    map[context.Context]context.CancelCauseFunc // those that require a leader
}

func newVirtualCluster(t *testing.T, s situation) *virtualCluster {
	c := &virtualCluster{etcd: memetcd.New(memetcd.Config{Members: members}), latency: s.latency, failures: map[string]int{}, sent: map[string]int{}}
	life, cancel := context.WithCancel(context.Background())
	c.life = life
	for i, member := range c.etcd.Members() {
		m := &virtualMember{Member: member, cluster: c, up: true, streams: map[context.Context]context.CancelCauseFunc{}}
		for g := range groups {
			m.routes[g] = newRoute(&c.networks[g], &m.process)
		}
		c.members[i] = m
		m.serve()
	}
	t.Cleanup(func() {
		cancel()
		c.timers.Wait()
		for _, m := range c.members {
			m.shutDown()
			for _, r := range m.routes {
				routes.Delete(r.address.String())
			}
		}
		c.etcd.Close()
	})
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
	for _, m := range c.members {
		all = append(all, m.routes[g].address.String())
	}
	return all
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
		c.noticeLeader()
		return
	}
	c.timers.Go(func() {
		syncutil.Sleep(c.life, electionTime)
		c.mu.Lock()
		if !c.members[c.leader()].up {
			c.etcd.ElectLeader()
		}
		c.noticeLeader()
		c.mu.Unlock()

		syncutil.Sleep(c.life, evictionTime)
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, m := range c.members {
			for _, cancel := range m.streams {
				if m.leaderless {
					cancel(rpctypes.ErrGRPCNoLeader)
				}
			}
		}
	})
}

// noticeLeader requires c.mu.
func (c *virtualCluster) noticeLeader() {
	for _, m := range c.members {
		m.leaderless = !m.up || !c.hasQuorum()
	}
}

func (c *virtualCluster) stall(g group) { c.networks[g].shut() }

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
		if !isRead(req) || err != rpctypes.ErrGRPCPermissionDenied { // etcd neither logs nor counts that
			h.record(ctx, info.FullMethod, err)
		}
	}()
	h.receive(info.FullMethod)
	if ctx, err = h.admit(ctx); err != nil {
		return nil, err
	}
	if _, ok := req.(*pb.AuthenticateRequest); ok {
		time.Sleep(loginTime)
	}
	if err := h.forward(ctx); err != nil {
		return nil, err
	}
	resp, err = serve(ctx, req)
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
	ctx, err := h.admit(s.Context())
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if requiresLeader(ctx) {
		h.cluster.mu.Lock()
		h.streams[ctx] = cancel
		h.cluster.mu.Unlock()
		defer func() {
			h.cluster.mu.Lock()
			defer h.cluster.mu.Unlock()
			delete(h.streams, ctx)
		}()
	}
	err = serve(server, serverStream{s, ctx, h, info.FullMethod})
	if cause := context.Cause(ctx); cause == rpctypes.ErrGRPCNoLeader {
		return cause
	}
	return err
}

func isRead(req any) bool {
	txn, _ := req.(*pb.TxnRequest)
	return len(txn.GetSuccess()) == 1 && txn.Success[0].GetRequestRange() != nil && len(txn.Failure) == 0
}

func requiresLeader(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)) > 0
}

// admit rejects an RPC that requires a leader if the member has none. It also invalidates an auth
// token that the member forgot when it restarted.
func (h handler) admit(ctx context.Context) (context.Context, error) {
	h.cluster.mu.Lock()
	defer h.cluster.mu.Unlock()
	if h.leaderless && requiresLeader(ctx) {
		return ctx, rpctypes.ErrGRPCNoLeader
	}
	if token := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC); len(token) > 0 && !h.tokens[token[0]] {
		md, _ := metadata.FromIncomingContext(ctx)
		md.Set(rpctypes.TokenFieldNameGRPC, "forgotten")
		ctx = metadata.NewIncomingContext(ctx, md)
	}
	return ctx, nil
}

// forward drops a request if the leader has failed and no election has happened yet, as etcd does
// with proposals and keepalives. Real etcd retries reads, so they fare worse here.
func (h handler) forward(ctx context.Context) error {
	h.cluster.mu.Lock()
	lost := !h.cluster.members[h.cluster.leader()].up
	h.cluster.mu.Unlock()
	if lost {
		syncutil.Sleep(ctx, forwardTimeout)
		return rpctypes.ErrGRPCTimeout
	}
	return nil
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
		time.Sleep(h.cluster.latency)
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
		return s.handler.forward(s.ctx)
	}
	return nil
}

func (s serverStream) SendMsg(m any) error {
	s.handler.respond()
	return s.ServerStream.SendMsg(m)
}
