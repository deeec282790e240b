package everyday

import (
	"context"
	"fmt"
	"path"
	"slices"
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
