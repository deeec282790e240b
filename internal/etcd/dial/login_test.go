package dial

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

func TestRetryLogin(t *testing.T) {
	down := status.Error(codes.Unavailable, "etcd is down")
	learner := status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner")
	for what, c := range map[string]struct {
		responses []error // the last one is repeated
		want      string
		is        error
	}{
		"an auth token":    {[]error{down, learner, nil}, "", nil},
		"a wrong password": {[]error{down, rpctypes.ErrGRPCAuthFailed}, "invalid user ID or password", rpctypes.ErrGRPCAuthFailed},
		"no connection":    {[]error{learner, down}, "timed out waiting for etcd (last attempt: etcd is down)", request.ErrNoAnswer},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex // guards c.responses
				invoke := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
					mu.Lock()
					defer mu.Unlock()
					err := c.responses[0]
					c.responses = c.responses[min(1, len(c.responses)-1):]
					return err
				}
				twice := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, opts ...grpc.CallOption) error {
					// The interceptor is installed twice if a program passes the options from
					// locker.Config to NewFromConfig.
					return retryLogin(3)(ctx, method, req, reply, cc, invoke, opts...)
				}
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				err := retryLogin(3)(ctx, "Authenticate", nil, &pb.AuthenticateResponse{}, nil, twice)
				if c.want == "" {
					require.NoError(t, err)
					return
				}
				require.ErrorContains(t, err, c.want)
				require.ErrorIs(t, err, c.is)
				require.Equal(t, c.is == request.ErrNoAnswer, ctx.Err() != nil)
			})
		})
	}
}

// When many processes start together, every login is slow, and each hedge slows it down further. A
// login that hangs must still be hedged in time.
func TestRetryLogin_HedgesLate(t *testing.T) {
	for _, c := range []struct {
		timeout, first time.Duration // first is how long the first attempt takes
		attempts       int
	}{
		{5 * time.Second, 3500 * time.Millisecond, 1},
		{30 * time.Second, 20 * time.Second, 1},
		{5 * time.Second, time.Hour, 3},
		{2 * time.Second, time.Hour, 3},
	} {
		synctest.Test(t, func(t *testing.T) {
			var attempts atomic.Int64
			invoke := func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
				took := 900 * time.Millisecond
				if attempts.Add(1) == 1 {
					took = c.first
				}
				syncutil.Sleep(ctx, took)
				return ctx.Err()
			}
			ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
			defer cancel()
			require.NoError(t, retryLogin(3)(ctx, "Authenticate", nil, &pb.AuthenticateResponse{}, nil, invoke), "%+v", c)
			require.EqualValues(t, c.attempts, attempts.Load(), "%+v", c)
		})
	}
}

// etcd rejects this login with the code Unknown, but the error must not be treated as transient.
func TestIntercept_UserWithoutPassword(t *testing.T) {
	reject := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
		return status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")
	}
	err := newDialer().intercept(t.Context(), "Authenticate", nil, &pb.AuthenticateResponse{}, nil, reject)
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
	require.False(t, request.Classify(err).Transient)
}
