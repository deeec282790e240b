package request

import (
	"context"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

// An Invoker sends a unary gRPC request on an etcd client's own connection.
type Invoker func(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error

// LogIn sends the login that clientv3.New makes before any Conn exists. It retries and resends that
// login as a Conn would. The etcd client can't open other connections yet, so a resend is a pair of
// logins on the round-robin route. ctx must have a deadline.
func LogIn(ctx context.Context, members int, invoke Invoker, req *pb.AuthenticateRequest) (*pb.AuthenticateResponse, error) {
	c := NewConn(clientv3.NewCtxClient(context.Background()))
	defer c.Close()
	defer c.Drain(ctx)
	c.Members = func() int { return members }
	c.Use(invokingKV{invoke: invoke}, nil, nil)
	deadline, _ := ctx.Deadline()
	limit := loginLimit(ctx, deadline.Add(time.Second), streamLogin) // lets ctx expire first
	r := do(limit, c, func(ctx context.Context) (*pb.AuthenticateResponse, error) {
		resp := &pb.AuthenticateResponse{}
		return resp, invoke(unmark(ctx), "/etcdserverpb.Auth/Authenticate", req, resp)
	})
	if first, ok := ctx.Value(firstLoginKey{}).(*atomic.Pointer[authToken]); ok && r.Err == nil {
		login := &authToken{done: make(chan struct{}), value: r.Value, receivedAt: time.Now()}
		close(login.done)
		first.Store(login)
	}
	return r.Value, r.Err
}

// An invokingKV sends the probes of [LogIn].
type invokingKV struct {
	pb.KVClient
	invoke Invoker
}

func (k invokingKV) Range(ctx context.Context, r *pb.RangeRequest, opts ...grpc.CallOption) (*pb.RangeResponse, error) {
	resp := &pb.RangeResponse{}
	return resp, k.invoke(unmark(ctx), "/etcdserverpb.KV/Range", r, resp, opts...)
}

type firstLoginKey struct{}

// KeepFirstLogin returns a context for the configuration of one etcd client. [LogIn] stores its
// auth token there, and the Conn for that etcd client reuses it instead of logging in again for its
// first stream.
func KeepFirstLogin(ctx context.Context) context.Context {
	return context.WithValue(ctx, firstLoginKey{}, new(atomic.Pointer[authToken]))
}

// adoptFirstLogin takes the auth token from an etcd client's context; see [KeepFirstLogin].
func (t *authTokens) adoptFirstLogin(ctx context.Context) {
	if first, ok := ctx.Value(firstLoginKey{}).(*atomic.Pointer[authToken]); ok {
		t.shared.last = first.Swap(nil)
		t.used.Store(t.shared.last)
	}
}
