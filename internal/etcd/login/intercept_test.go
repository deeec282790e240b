package login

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

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// retryLogin sends a login through the [Retry] interceptor.
func retryLogin(ctx context.Context, invoke grpc.UnaryInvoker) error {
	return Retry(ctx, "Authenticate", &pb.AuthenticateRequest{}, &pb.AuthenticateResponse{}, nil /* cc */, invoke)
}

func TestRetry(t *testing.T) {
	down := status.Error(codes.Unavailable, "etcd is down")
	learner := status.Error(codes.FailedPrecondition, "etcdserver: rpc not supported for learner")

	for what, c := range map[string]struct {
		responses []error // the last one is repeated
		want      string
		is        error
	}{
		"an auth token":    {[]error{down, learner, nil}, "", nil},
		"a wrong password": {[]error{down, rpctypes.ErrGRPCAuthFailed}, "invalid user ID or password", rpctypes.ErrGRPCAuthFailed},
		"no connection":    {[]error{learner, down}, "timed out waiting for etcd (last attempt: etcd is down)", failure.ErrNoAnswer},
	} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex // guards c.responses
				invoke := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
					mu.Lock()
					defer mu.Unlock()

					err := c.responses[0]
					if len(c.responses) > 1 {
						c.responses = c.responses[1:]
					}
					return err
				}
				twice := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, opts ...grpc.CallOption) error {
					// The interceptor is installed twice if a program passes the options from
					// locker.Config to NewFromConfig.
					return Retry(ctx, method, req, reply, cc, invoke, opts...)
				}

				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()
				err := retryLogin(ctx, twice)

				if c.want == "" {
					require.NoError(t, err)
					return
				}
				require.ErrorContains(t, err, c.want)
				require.ErrorIs(t, err, c.is)
				require.Equal(t, c.is == failure.ErrNoAnswer, ctx.Err() != nil)
			})
		})
	}
}

// When many processes start together, every login is slow, and a duplicate would slow it down
// further. A login that has reached a member which hangs must still be resent in time.
func TestRetry_ResendsOnEvidence(t *testing.T) {
	for what, c := range map[string]struct {
		timeout, login time.Duration
		hanging        int64 // the member that hangs, or -1
		checked        int64 // passwords that the other members check
	}{
		"a slow login":                   {5 * time.Second, 4900 * time.Millisecond, -1, 1},
		"the login's member hangs":       {5 * time.Second, 80 * time.Millisecond, 0, 2},
		"another member hangs":           {5 * time.Second, 80 * time.Millisecond, 1, 1},
		"it hangs, and logins are slow":  {5 * time.Second, 3 * time.Second, 0, 2},
		"a slow login, with little time": {2 * time.Second, 1900 * time.Millisecond, -1, 1},
		"it hangs, with little time":     {2 * time.Second, 600 * time.Millisecond, 0, 2},
		"it hangs, with even less time":  {time.Second, 200 * time.Millisecond, 0, 2},
	} {
		synctest.Test(t, func(t *testing.T) {
			var requests, checked atomic.Int64
			invoke := func(ctx context.Context, _ string, req, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
				turn := requests.Add(1) - 1
				member := turn % 3
				_, isLogin := req.(*pb.AuthenticateRequest)

				switch {
				case member == c.hanging:
					<-ctx.Done()
				case isLogin:
					checked.Add(1)
					syncutil.Sleep(ctx, c.login)
				case c.hanging < 0: // a probe waits for a CPU too
					syncutil.Sleep(ctx, c.login/8)
				}
				return ctx.Err()
			}

			ctx, cancel := context.WithTimeout(t.Context(), c.timeout)
			defer cancel()
			require.NoError(t, retryLogin(ctx, invoke), what)
			require.LessOrEqual(t, checked.Load(), c.checked, what)
		})
	}
}

// etcd rejects this login with the code Unknown, but the error must not be treated as transient.
func TestExplain_UserWithoutPassword(t *testing.T) {
	reject := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
		return status.Error(codes.Unknown, "auth: authentication failed, password was given for no password user")
	}
	err := Explain(t.Context(), "Authenticate", &pb.AuthenticateRequest{}, &pb.AuthenticateResponse{}, nil, reject)
	require.ErrorIs(t, err, rpctypes.ErrAuthFailed)
	require.False(t, failure.Classify(err).Transient)
}

// The login in clientv3.New has reached a slow member. Its resend must avoid that member, wherever
// the round-robin order stands, because there may be no time for another.
func TestRetry_ResendAvoidsASlowMember(t *testing.T) {
	for shift := range int64(3) {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
			defer cancel()

			var turn atomic.Int64
			invoke := func(ctx context.Context, _ string, _, _ any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
				n := turn.Add(1)
				// gRPC restarts the order whenever a member connects.
				if n == 1 || (n+shift)%3 == 0 {
					<-ctx.Done()
				}
				return ctx.Err()
			}

			require.NoError(t, retryLogin(ctx, invoke), shift)
		})
	}
}
