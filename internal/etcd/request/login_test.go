package request

import (
	"context"
	"errors"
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
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
)

// The auth token expires, and one member hangs. Whichever member the login reaches, a lease with
// the default TTL survives, and the other members check the password only once.
func TestLogin_UnresponsiveMember(t *testing.T) {
	const ttl = 5 * time.Second
	for run := range 12 { // a login goes to a random member
		synctest.Test(t, func(t *testing.T) {
			cluster, network := newSecuredNetwork(t, 3)
			var logins atomic.Int64
			options := withLink(network, countSuccesses[*pb.AuthenticateRequest](&logins))
			conn := logIn(t, ttl, network.Endpoints(), options...)
			require.NoError(t, conn.start())
			time.Sleep(authTokenGrace)

			cluster.ExpireTokens()
			logins.Store(0)
			follower := 1 + run%2
			network.Pause(follower)
			defer network.Resume(follower, 0)

			require.NoError(t, conn.read(ttl/4))
			time.Sleep(time.Second)
			require.EqualValues(t, 1, logins.Load())
		})
	}
}

// rejectAuthToken acts as if etcd had rejected the Conn's auth token.
func (c *Conn) rejectAuthToken(t *testing.T) {
	time.Sleep(authTokenGrace)
	c.session.Check(c.session.Known(), nil /* route */, rpctypes.ErrGRPCInvalidAuthToken)
	require.True(t, c.NeedsLogin())
}

// Logins and grants take seconds, but reads are fast. An expired auth token still costs only one
// login.
func TestLogin_SlowWrites(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 2 * time.Second
		conn := logInOver(t, network, delayRequests[*pb.LeaseGrantRequest](2500*ms))
		require.NoError(t, conn.start())
		time.Sleep(time.Minute)

		before := network.Logins()
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute))

		time.Sleep(2 * time.Minute)
		require.Equal(t, 1, network.Logins()-before)
	})
}

// A lagging member rejects the auth token of the very first request. Later requests must still get
// around a member that hangs.
func TestLogin_FirstRequestIsRejected(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := logInOver(t, network)
		cluster.ExpireTokens()
		require.NoError(t, conn.start())

		network.Pause(2)
		defer network.Resume(2, 0)
		for range 3 {
			require.NoError(t, conn.read(time.Second))
		}
	})
}

// etcd restarts just after a login, so all members reject the new auth token. The client retries
// the request only a few times before it logs in again.
func TestLogin_RejectedDuringGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		var requests atomic.Int64
		conn := logInOver(t, network, countAttempts[*pb.TxnRequest](&requests))
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute)) // logs in

		cluster.ExpireTokens()
		requests.Store(0)
		before := network.Logins()
		began := time.Now()
		require.NoError(t, conn.read(time.Minute))

		require.Equal(t, 1, network.Logins()-before)
		require.Less(t, time.Since(began), authTokenGrace+200*ms)
		require.Less(t, requests.Load(), int64(150), "with jitter there are 40 to 90, and without the backoff over 300")
	})
}

// Every request that is backing off from a rejection joins the next login. With JWT, a new auth
// token lasts only until the next change to users or roles.
func TestLogin_EndsTheBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, network := newSecuredNetwork(t, 3)
		conn := logInOver(t, network)
		first := conn.session.Known()

		retried := make([]time.Time, 10)
		var all sync.WaitGroup
		for i := range retried {
			all.Go(func() {
				r := Do(within(time.Minute), conn.Conn, func(context.Context, Member) (struct{}, error) {
					retried[i] = time.Now()
					if conn.session.Known() == first {
						return struct{}{}, conn.session.Check(first, nil /* route */, rpctypes.ErrGRPCAuthOldRevision)
					}
					return struct{}{}, nil
				})
				assert.NoError(t, r.Err)
			})
			time.Sleep(25 * ms)
		}
		all.Wait()

		for _, at := range retried {
			require.Equal(t, retried[0], at)
		}
	})
}

// etcd has rejected the auth token, and is now unresponsive. Each request waits for the login until
// its own deadline.
func TestLogin_UnresponsiveEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 1)
		conn := logInOver(t, network)
		cluster.Leader().Pause()
		defer cluster.Leader().Resume(0)
		conn.rejectAuthToken(t)

		for range 100 {
			start := time.Now()
			r := Do(within(7*time.Second), conn.Conn, func(context.Context, Member) (int, error) {
				t.Error("sent without an auth token")
				return 0, nil
			})
			require.ErrorIs(t, r.Err, failure.ErrNoAnswer)
			require.Equal(t, 7*time.Second, time.Since(start))
		}
	})
}

// A client logs in once after etcd rejects its auth token, however many requests need the new one.
func TestLogin_OnceForAllRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := logInOver(t, network)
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

// etcd rejects the auth token, and a login takes five seconds although probes are quick. The
// request must cause only that login and its backstop.
func TestLogin_SlowAfterARejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 5 * time.Second
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Minute))

		before := network.Logins()
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, 2, network.Logins()-before)
	})
}

// etcd is down while a client needs a login to open a stream. Duplicates must not wait for a
// connection too, and all log in at the moment etcd is back.
func TestLogin_OnceAfterAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		cluster := newSecuredCluster(t, 1)
		servers.Serve("a", cluster)

		var logins atomic.Int64
		countLogins := Intercept(func(rpc RPC) error {
			err := rpc.Send()
			if _, ok := rpc.Request.(*pb.AuthenticateRequest); ok && status.Code(err) != codes.Unavailable {
				logins.Add(1)
			}
			return err
		})
		conn := logInTo(t, servers, countLogins)

		servers.Stop("a")
		synctest.Wait()
		conn.rejectAuthToken(t)
		logins.Store(0)

		var opening sync.WaitGroup
		opening.Go(func() {
			m, err := conn.Member(t.Context(), nil /* tried */)
			if assert.NoError(t, err) {
				_, err = m.OpenRenewals(t.Context(), t.Context())
				assert.NoError(t, err)
			}
		})
		time.Sleep(time.Minute)

		servers.Serve("a", cluster)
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
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Minute))
		time.Sleep(authTokenGrace)

		before := network.Logins()
		cluster.ExpireTokens()
		r := Do(within(time.Minute), conn.Conn, func(ctx context.Context, m Member) (*pb.AuthUserListResponse, error) {
			return Call(ctx, m, m.Route.Auth.UserList, &pb.AuthUserListRequest{})
		})

		require.NoError(t, r.Err)
		require.Equal(t, []string{"root"}, r.Value.Users)
		require.Equal(t, 1, network.Logins()-before)
	})
}

// Time that requests spend waiting for a login must not count as latency.
func TestLogin_DoesNotCountAsLatency(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = 2 * time.Second
		conn := logInOver(t, network)
		require.NoError(t, conn.read(time.Minute))
		time.Sleep(authTokenGrace)

		cluster.ExpireTokens()
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() { assert.NoError(t, conn.read(time.Minute)) })
		}
		all.Wait()

		require.Equal(t, 25*ms, conn.Delay(), "the minimum")
	})
}

// A probe never causes a login: it leaves a rejected auth token alone, and doesn't wait for one.
func TestLogin_NotForAProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		conn := logInOver(t, network)
		route := conn.pick(t).Route
		time.Sleep(authTokenGrace)

		cluster.ExpireTokens()
		_, err := conn.probe(t.Context(), route)
		require.ErrorIs(t, failure.Error(err), rpctypes.ErrInvalidAuthToken)
		require.False(t, conn.NeedsLogin())

		conn.rejectAuthToken(t)
		_, err = conn.probe(t.Context(), route)
		require.ErrorIs(t, failure.Error(err), rpctypes.ErrUserEmpty)
		require.Equal(t, 1, network.Logins())
	})
}

// A stream costs no login. Its rejection discards the auth token that it was opened with, but not
// a newer one.
func TestLogin_RejectedStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, network := newSecuredNetwork(t, 3)
		conn := logInOver(t, network)
		s, err := conn.pick(t).OpenRenewals(t.Context(), t.Context())
		require.NoError(t, err)
		defer s.Cancel()

		for _, current := range []bool{true, false} {
			time.Sleep(authTokenGrace)
			rejection := s.Check(rpctypes.ErrGRPCInvalidAuthToken)
			require.True(t, failure.Classify(rejection).Transient)
			require.Equal(t, current, conn.NeedsLogin())

			require.NoError(t, conn.read(time.Second))
			require.Equal(t, 2, network.Logins())
		}
	})
}

// The client has a password, and a certificate for another user. Its auth token expires, and the
// request that triggers the next login is canceled. Later requests must still succeed.
func TestLogin_CertificateOfAnotherUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		network.TokenTime = time.Second
		certificate := Intercept(func(rpc RPC) error {
			err := rpc.Send()
			// etcd takes the user from the certificate.
			if errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
				err = rpctypes.ErrGRPCPermissionDenied
			}
			return err
		})
		conn := logInOver(t, network, certificate)
		time.Sleep(authTokenGrace)

		cluster.ExpireTokens()
		ctx, giveUp := context.WithCancel(t.Context())
		time.AfterFunc(network.TokenTime/2, giveUp)
		r := conn.txn(retry.Limit{Ctx: ctx, Deadline: time.Now().Add(time.Minute)}, emptyTxn)
		require.ErrorIs(t, r.Err, context.Canceled)

		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, 2, network.Logins())
	})
}

// A context may have "token" metadata that is meant for another service, and etcd must not take it
// for the auth token. etcd 3.4.13 rejects even a login if it carries an invalid auth token.
func TestLogin_IgnoresOtherAuthTokens(t *testing.T) {
	other := metadata.AppendToOutgoingContext(context.Background(), "token", "for another service")
	for what, c := range map[string]struct {
		strict bool // as etcd 3.4.13
		ctx    context.Context
	}{
		"the caller's":                {ctx: other},
		"the caller's, etcd 3.4.13":   {ctx: other, strict: true},
		"an expired one, etcd 3.4.13": {ctx: context.Background(), strict: true},
	} {
		checkLogin := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
			_, isLogin := req.(*pb.AuthenticateRequest)
			hasAuthToken := len(metadata.ValueFromIncomingContext(ctx, "token")) > 0
			if c.strict && isLogin && hasAuthToken {
				return nil, rpctypes.ErrGRPCInvalidAuthToken
			}
			return serve(ctx, req)
		}

		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				servers := NewServers(t, grpc.ChainUnaryInterceptor(checkLogin))
				cluster := newSecuredCluster(t, 1)
				servers.Serve("a", cluster)
				conn := logInTo(t, servers)

				for _, when := range []string{"before a rejection", "after a rejection"} {
					limit := retry.Limit{Ctx: c.ctx, Deadline: time.Now().Add(time.Minute)}
					require.NoError(t, conn.txn(limit, emptyTxn).Err, when)

					time.Sleep(authTokenGrace)
					cluster.ExpireTokens()
				}
			})
		})
	}
}
