package request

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
)

func TestShareAuthToken_OneRequestForAll(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		impatient, cancel := context.WithTimeout(t.Context(), 500*time.Millisecond)
		defer cancel()
		_, err := s.logIn(impatient)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		var all sync.WaitGroup
		for range 100 {
			all.Go(func() {
				authToken, err := s.logIn(t.Context())
				if err != nil || authToken != "token 1" {
					t.Error(authToken, err)
				}
			})
		}
		all.Wait()
		require.EqualValues(t, 1, s.requests.Load())
	})
}

// A slow login is not repeated while all members respond, because a duplicate would only add to
// their load.
func TestShareAuthToken_SlowLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.ignoreFirst = 1
		ctx, cancel := context.WithTimeout(t.Context(), loginRound-1)
		defer cancel()
		_, err := s.logIn(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.EqualValues(t, 1, s.requests.Load())
		_, err = s.logIn(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 2, s.requests.Load())
	})
}

// The auth token expires, and one member hangs. Whichever member the login reaches, a lease with
// the default TTL survives, and the other members check the password at most twice.
func TestLogin_UnresponsiveMember(t *testing.T) {
	for what, interceptors := range map[string][]grpc.UnaryClientInterceptor{"ShareAuthToken": {ShareAuthToken}, "another configuration": nil} {
		for shift := range 3 {
			synctest.Test(t, func(t *testing.T) {
				cluster, network := newSecuredNetwork(t, 3)
				var logins atomic.Int64
				conn := newUserConn(t, network, append(interceptors, countSuccesses[*pb.AuthenticateRequest](&logins))...)
				conn.TTL = 5 * time.Second
				require.NoError(t, conn.start())
				for range shift {
					require.NoError(t, conn.read(time.Second))
				}
				time.Sleep(authTokenGrace)
				cluster.ExpireTokens()
				logins.Store(0)
				network.Pause(2)
				defer network.Resume(2, 0)
				require.NoError(t, conn.read(conn.TTL/4), "%s, %d", what, shift)
				time.Sleep(time.Second)
				require.LessOrEqual(t, int(logins.Load()), 2-len(interceptors), "%s, %d", what, shift)
			})
		}
	}
}

// Logins and grants take seconds, but reads are fast. An expired auth token still costs only one
// login.
func TestShareAuthToken_SlowWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 2 * time.Second
		conn := newUserConn(t, network, ShareAuthToken,
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				if _, ok := req.(*pb.LeaseGrantRequest); ok {
					time.Sleep(2500 * ms)
				}
				return invoke(ctx, method, req, reply, cc, opts...)
			})
		require.NoError(t, conn.start())
		time.Sleep(time.Minute)
		before := network.Logins()
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute))
		time.Sleep(2 * time.Minute)
		require.Equal(t, 1, network.Logins()-before)
	})
}

func TestShareAuthToken_BacksOffIfThePasswordIsWrong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.err = rpctypes.ErrGRPCAuthFailed
		for start := time.Now(); time.Since(start) < time.Minute; time.Sleep(10 * time.Millisecond) {
			_, err := s.logIn(t.Context())
			require.ErrorIs(t, rpctypes.Error(err), rpctypes.ErrAuthFailed)
		}
		require.Less(t, s.requests.Load(), int64(12))
		s.err = nil
		time.Sleep(maxLoginBackoff)
		_, err := s.logIn(t.Context())
		require.NoError(t, err)
	})
}

// While authentication is disabled, clientv3 tries to log in for every stream. Those failures must
// not delay the first login after an operator enables it.
func TestShareAuthToken_AuthenticationIsTurnedOn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.err = rpctypes.ErrGRPCAuthNotEnabled
		for range 5 {
			_, err := s.logIn(t.Context())
			require.ErrorIs(t, err, rpctypes.ErrGRPCAuthNotEnabled)
		}
		s.err = nil
		_, err := s.logIn(t.Context())
		require.NoError(t, err)
	})
}

// A lagging member rejects the auth token of the very first request, before the Conn knows that it
// has ShareAuthToken. Later requests must not be taken for ones that are waiting for a login.
func TestShareAuthToken_FirstRequestIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := newUserConn(t, network, ShareAuthToken)
		cluster.ExpireTokens()
		require.NoError(t, conn.start())
		network.Pause(2)
		defer network.Resume(2, 0)
		for range 3 {
			require.NoError(t, conn.read(time.Second))
		}
	})
}

// A deadline that passes during a login is no sign of an outage, unless the login is overdue.
func TestSharedLogin_IsNotSilence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn, began := newConn(t), time.Now()
		defer conn.Close()
		login := sharedLogin[struct{}]{conn: conn, kind: sharedAuthLogin}
		wait := func(d time.Duration) {
			ctx, cancel := context.WithTimeout(t.Context(), d)
			defer cancel()
			_, err := login.get(ctx, never)
			require.ErrorIs(t, err, context.DeadlineExceeded)
		}
		wait(loginTime)
		require.False(t, conn.Unresponsive(began))
		wait(2 * minOverdue)
		require.True(t, conn.Unresponsive(began))
	})
}
