package etcdtest

import (
	"cmp"
	"context"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// This file has the common parts of the fake gRPC clients that tests pass to FakeConn.

// A ProbedKV is a fake KV client that responds to probes, and passes other calls to KVClient.
type ProbedKV struct {
	pb.KVClient
	Member, Term uint64 // for the response header

	// Latency defaults to a microsecond. If probes took no time, the scheduler would decide which
	// members seem overtaken at the moment of a resend.
	Latency time.Duration
}

// Range responds to a probe.
func (kv ProbedKV) Range(ctx context.Context, _ *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	syncutil.Sleep(ctx, cmp.Or(kv.Latency, time.Microsecond))
	if ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{MemberId: kv.Member, RaftTerm: kv.Term}}, nil
}

// A FakeAuth is a fake Auth client that serves logins, and passes other calls to AuthClient.
type FakeAuth struct {
	pb.AuthClient

	// Login can delay or fail a login. Attempts are numbered from 1. It is required if the client
	// has a password.
	Login func(ctx context.Context, attempt int64) error

	Logins atomic.Int64 // attempts so far
}

// Authenticate returns an auth token, unless the Login hook returns an error.
func (f *FakeAuth) Authenticate(
	ctx context.Context, _ *pb.AuthenticateRequest, _ ...grpc.CallOption,
) (*pb.AuthenticateResponse, error) {
	attempt := f.Logins.Add(1)
	if err := f.Login(ctx, attempt); err != nil {
		return nil, err
	}
	return &pb.AuthenticateResponse{Token: "token"}, nil
}

// A FakeStream is the part of a fake gRPC stream that doesn't depend on its messages. Embed it, and
// add Send and Recv.
type FakeStream struct {
	grpc.ClientStream
	Ctx    context.Context // done once the client has canceled the stream
	Member uint64          // the member that serves the stream
}

// Context returns Ctx.
func (s FakeStream) Context() context.Context { return s.Ctx }

// CloseSend does nothing.
func (FakeStream) CloseSend() error { return nil }

// Hang blocks until the client cancels a request, and returns the context's error.
func Hang(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}
