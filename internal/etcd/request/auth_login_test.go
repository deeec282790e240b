package request

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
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

// The login goes to an unresponsive member. The hedge is a pair, of which one reaches that member
// again and the other gets a response.
func TestShareAuthToken_UnresponsiveMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.conn.Members = func() int { return 3 }
		s.ignoreFirst = 2
		began := time.Now()
		_, err := s.logIn(t.Context())
		require.NoError(t, err)
		require.Equal(t, loginInterval+time.Second, time.Since(began))
	})
}

// While logins get no response, the client sends them at growing intervals, but at least once a
// minute. It hedges early enough to save a lease with a short TTL.
func TestShareAuthToken_Backoff(t *testing.T) {
	for ttl, want := range map[time.Duration][]float64{
		5 * time.Second:  {0, 1.25, 1.25, 3.75, 3.75, 8.75, 28.75, 88.75, 148.75},
		15 * time.Second: {0, 3, 3, 15, 63, 123, 183, 243, 243, 300, 303, 303},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newLoginServer(t)
			s.conn.TTL, s.conn.Members, s.ignoreFirst = ttl, func() int { return 3 }, 1000
			defer s.conn.Close()
			go s.logIn(t.Context())
			began := time.Now()
			for i, seconds := range want {
				if i+1 < len(want) && want[i+1] == seconds {
					continue
				}
				at := began.Add(time.Duration(seconds * float64(time.Second)))
				time.Sleep(time.Until(at))
				synctest.Wait()
				require.EqualValues(t, i+1, s.requests.Load(), "TTL %v, after %v s", ttl, seconds)
			}
		})
	}
}

// After a restart, logins are slow because every client sends one, so early hedges would overload
// etcd. Other errors are no sign of a restart, and a lease may depend on the early hedge.
func TestShareAuthToken_NoEarlyHedgeAfterARestart(t *testing.T) {
	broken := status.Error(codes.Unavailable, "error reading from server: EOF")
	for _, c := range []struct {
		err        error
		ago, hedge time.Duration
	}{
		{broken, time.Second, loginInterval},
		{rpctypes.ErrGRPCStopped, time.Second, loginInterval},
		{broken, restartWindow, 1250 * ms},
		{rpctypes.ErrGRPCNoLeader, time.Second, 1250 * ms},
		{rpctypes.ErrInvalidAuthToken, time.Second, 1250 * ms},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newLoginServer(t)
			s.conn.TTL, s.conn.Members, s.ignoreFirst = 5*time.Second, func() int { return 3 }, 1
			defer s.conn.Close()
			s.conn.Failed(c.err)
			time.Sleep(c.ago)
			began := time.Now()
			_, err := s.logIn(t.Context())
			require.NoError(t, err)
			require.Equal(t, c.hedge+time.Second, time.Since(began), "%v after %v", c.ago, c.err)
		})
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

// With a single member, a login is not hedged before loginTimeout, because a duplicate would only
// add to the member's load.
func TestShareAuthToken_OneSlowMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.conn.Members = func() int { return 1 }
		s.ignoreFirst = 1
		ctx, cancel := context.WithTimeout(t.Context(), loginTimeout-1)
		defer cancel()
		_, err := s.logIn(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.EqualValues(t, 1, s.requests.Load())
		_, err = s.logIn(t.Context())
		require.NoError(t, err)
		require.EqualValues(t, 2, s.requests.Load())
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
