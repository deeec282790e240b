package request

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
)

// etcd has rejected the auth token of a client without ShareAuthToken, and is now unresponsive.
// Each request waits for the login until its own deadline.
func TestLogin_UnresponsiveEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		conn := newUserConn(t, network)
		cluster.Leader().Pause()
		defer cluster.Leader().Resume(0)
		conn.authTokens.perStream.rejected(time.Now())
		for range 100 {
			start := time.Now()
			r := Do(within(7*time.Second), conn, func(context.Context) (int, error) { t.Error("sent without an auth token"); return 0, nil })
			require.ErrorIs(t, r.Err, ErrNoAnswer)
			require.Equal(t, 7*time.Second, time.Since(start))
		}
	})
}

// A client without ShareAuthToken logs in once after etcd rejects its auth token, however many
// requests need the new one.
func TestLogin_OnceForAllRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := newUserConn(t, network)
		require.NoError(t, conn.read(time.Second))
		for range 3 {
			time.Sleep(authTokenGrace)
			before := network.Logins()
			cluster.ExpireTokens()
			var all sync.WaitGroup
			for range 20 {
				all.Go(func() {
					if err := conn.read(time.Second); err != nil {
						t.Error(err)
					}
				})
			}
			all.Wait()
			require.Equal(t, 1, network.Logins()-before)
		}
	})
}

// etcd rejects the auth token of a client without ShareAuthToken, and is so busy that a login takes
// five seconds. The request must not cause more than one.
func TestLogin_SlowAfterARejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 5 * time.Second
		conn := newUserConn(t, network)
		require.NoError(t, conn.read(time.Minute))
		before := network.Logins()
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, 1, network.Logins()-before)
	})
}

// etcd is down while a client without ShareAuthToken opens a stream. Duplicates would wait for a
// connection too, and all log in at the moment etcd is back.
func TestLogin_OnceAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := e.newCluster(1)
		e.start("a", cluster)
		var logins atomic.Int64
		conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if _, ok := req.(*pb.AuthenticateRequest); ok {
				logins.Add(1)
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		})
		e.end("a")
		synctest.Wait()
		logins.Store(0)

		var opening sync.WaitGroup
		opening.Go(func() {
			_, err := conn.Renewals.Open(t.Context(), t.Context())
			assert.NoError(t, err)
		})
		time.Sleep(time.Minute)
		e.start("a", cluster)
		opening.Wait()
		require.EqualValues(t, 1, logins.Load())
	})
}

// UserList also costs only one login if it is the first request after etcd restarts and logins are
// slow.
func TestLogin_OnceForTheListOfUsers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 2 * time.Second
		conn := newUserConn(t, network)
		require.NoError(t, conn.read(time.Minute))
		time.Sleep(authTokenGrace)
		before := network.Logins()
		cluster.ExpireTokens()
		r := Do(within(time.Minute), conn, func(ctx context.Context) (*pb.AuthUserListResponse, error) {
			return conn.Auth.UserList(ctx, &pb.AuthUserListRequest{})
		})
		require.NoError(t, r.Err)
		require.Equal(t, []string{"root"}, r.Value.Users)
		require.Equal(t, 1, network.Logins()-before)
	})
}

// Time that requests spend waiting for a login must not count as latency.
func TestLogin_DoesNotCountAsLatency(t *testing.T) {
	for what, interceptors := range map[string][]grpc.UnaryClientInterceptor{"ShareAuthToken": {ShareAuthToken}, "another configuration": nil} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster, network := newSecuredNetwork(t, 3)
				network.TokenTime = 2 * time.Second
				conn := newUserConn(t, network, interceptors...)
				require.NoError(t, conn.read(time.Minute))
				time.Sleep(authTokenGrace)
				cluster.ExpireTokens()
				var all sync.WaitGroup
				for range 20 {
					all.Go(func() { assert.NoError(t, conn.read(time.Minute)) })
				}
				all.Wait()
				require.Equal(t, minOverdue, conn.Delay())
			})
		})
	}
}

// Other requests on the same etcd client shift the round-robin so that each login reaches the
// member that hangs, unless it directly follows another.
func TestLogin_AvoidsABadMemberOnASharedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		var last atomic.Int64 // when the last login was sent; 0 while all is well
		conn := newUserConn(t, network, func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if _, ok := req.(*pb.AuthenticateRequest); ok && last.Load() != 0 {
				if now := time.Now().UnixNano(); last.Swap(now) != now {
					_, err := never[int](ctx)
					return err
				}
				for ctx.Err() == nil { // the second of two reaches a good member
					attempt, cancel := context.WithTimeout(ctx, 100*ms)
					err := invoke(attempt, method, req, reply, cc, opts...)
					if cancel(); err == nil {
						return nil
					}
				}
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		})
		require.NoError(t, conn.start())
		time.Sleep(authTokenGrace)
		cluster.ExpireTokens()
		last.Store(1)
		network.Pause(2)
		defer network.Resume(2, 0)
		require.NoError(t, conn.read(2*time.Second))
	})
}

// A probe carries the old auth token, and its rejection arrives after the login. clientv3 3.5 then
// has no auth token, so requests must not wait out the grace period of that login.
func TestStreamLogins_LateRejectionOfAProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newConn(t)
		defer c.Close()
		logins := &c.authTokens.perStream
		c.Use(invokingKV{invoke: func(context.Context, string, any, any, ...grpc.CallOption) error {
			time.Sleep(2 * ms)
			return rpctypes.ErrGRPCInvalidAuthToken
		}}, nil, nil)
		c.router.compare(stallTime, 0, 0, true)
		time.Sleep(ms)
		logins.loggedIn()
		time.Sleep(2 * ms)
		logins.rejected(time.Now())
		require.True(t, logins.isNeeded())

		logins.loggedIn()
		time.Sleep(ms)
		logins.rejected(time.Now())
		require.False(t, logins.isNeeded(), "the next login has its grace period")
	})
}

// etcd rejects the auth token after a stream has been opened, but before that stream is cached. The
// stream must not pass for the new login, or the client would never log in again.
func TestLogin_RejectedWhileAStreamOpens(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := newUserConn(t, network)
		require.NoError(t, conn.read(time.Second))
		conn.Renewals.forget(conn.Renewals.known())
		var reading sync.WaitGroup
		_, err := conn.Renewals.sharedLogin.get(t.Context(), func(ctx context.Context) (*Stream[pb.Lease_LeaseKeepAliveClient], error) {
			s, err := conn.Renewals.openNow(ctx, t.Context())
			time.Sleep(authTokenGrace)
			cluster.ExpireTokens()
			reading.Go(func() { assert.NoError(t, conn.read(5*time.Second)) })
			time.Sleep(100 * ms)
			return s, err
		})
		require.NoError(t, err)
		reading.Wait()
	})
}
