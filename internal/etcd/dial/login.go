package dial

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/request"
)

// retryLogin returns an interceptor for the login in clientv3.New. On its own, clientv3 sends that
// login to a single member, waits even if the member is unresponsive, and returns only the
// context's error. The interceptor retries and resends the login, and reports why the last attempt
// failed. It skips logins sent by a [request.Conn], which retries and resends them itself.
func retryLogin(members int) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		login, isLogin := req.(*pb.AuthenticateRequest)
		_, isBounded := ctx.Deadline() // by DialTimeout
		if !isLogin || !isBounded || request.IsMarked(ctx) {
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		// Omit clientv3's call options. They refer to the caller's variables, so concurrent
		// attempts can't share them. They also include WaitForReady, which would keep gRPC from
		// reporting why it cannot connect.
		resp, err := request.LogIn(ctx, members, func(ctx context.Context, method string, req, reply any, opts ...grpc.CallOption) error {
			return invoke(ctx, method, req, reply, cc, opts...)
		}, login)
		if err == nil {
			out := reply.(*pb.AuthenticateResponse)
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

// explainLogin turns etcd's error for a user without a password into rpctypes.ErrAuthFailed. etcd
// sends that error with the code Unknown, which would make it look transient.
func explainLogin(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if err != nil && strings.Contains(err.Error(), "password was given for no password user") {
		err = fmt.Errorf("%w: etcd user has no password", rpctypes.ErrAuthFailed)
	}
	return err
}
