package dial

import (
	"cmp"
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/request"
)

// retryLogin returns an interceptor for the login in clientv3.New. On its own, clientv3 sends that
// login to a single member, waits even if the member is unresponsive, and returns only the
// context's error. The interceptor retries and hedges the login, and reports why the last attempt
// failed. It skips logins sent by a [request.Conn], which retries and hedges them itself.
func retryLogin(members int) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		out, isLogin := reply.(*pb.AuthenticateResponse)
		_, isBounded := ctx.Deadline() // by DialTimeout
		if !isLogin || !isBounded || request.IsMarked(ctx) {
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		resp, err := request.LogIn(ctx, members, func(ctx context.Context) (*pb.AuthenticateResponse, error) {
			// Concurrent attempts can't share opts, which refer to the caller's variables. Without
			// clientv3's WaitForReady, gRPC also reports why it cannot connect.
			resp := &pb.AuthenticateResponse{}
			return resp, invoke(ctx, method, req, resp, cc)
		})
		if err == nil {
			out.Header, out.Token = resp.Header, resp.Token
			return nil
		}
		cause := ctx.Err()
		if errors.Is(cause, context.DeadlineExceeded) {
			cause = request.ErrNoAnswer
		}
		if last := request.LastAttempt(err); cause != nil && last != nil {
			// clientv3 would replace an error that has a gRPC status with the context's error.
			return request.After(cause, errors.New(last.Error()))
		}
		return cmp.Or(cause, err)
	}
}
