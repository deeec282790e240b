package request

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// A loginServer responds to each login after a second, with a new auth token each time.
type loginServer struct {
	conn        *Conn
	ignoreFirst int // how many initial logins hang
	requests    atomic.Int64
	err         error // if set, logins fail with this error
}

func newLoginServer(t *testing.T) *loginServer {
	return &loginServer{conn: NewConn(clientv3.NewCtxClient(t.Context()))}
}

// logIn requests an auth token, as clientv3 does during one of the Conn's requests.
func (s *loginServer) logIn(ctx context.Context) (string, error) {
	resp := &pb.AuthenticateResponse{}
	inner := func(ctx context.Context, _ string, _, reply any, _ *grpc.ClientConn, _ ...grpc.CallOption) error {
		n := int(s.requests.Add(1))
		authToken := fmt.Sprint("token ", n)
		if n <= s.ignoreFirst {
			<-ctx.Done()
			return ctx.Err()
		}
		time.Sleep(time.Second)
		reply.(*pb.AuthenticateResponse).Token = authToken
		return s.err
	}
	twice := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, opts ...grpc.CallOption) error {
		// The interceptor runs twice if a program passes the result of locker.Config to
		// NewFromConfig.
		return ShareAuthToken(ctx, method, req, reply, cc, inner, opts...)
	}
	err := ShareAuthToken(s.conn.authTokens.mark(ctx), "Authenticate", &pb.AuthenticateRequest{}, resp, nil, twice)
	return resp.Token, err
}

// reject sends a request whose auth token etcd rejects.
func (s *loginServer) reject(ctx context.Context) { s.rejectAfter(ctx, 0) }

func (s *loginServer) rejectAfter(ctx context.Context, d time.Duration) {
	ShareAuthToken(s.conn.authTokens.mark(ctx), "Range", nil, nil, nil, func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
		time.Sleep(d)
		return rpctypes.ErrGRPCInvalidAuthToken
	})
}

// deny sends a request that the user lacks permission for. It calls meanwhile before etcd responds.
func (s *loginServer) deny(ctx context.Context, meanwhile func()) error {
	return rpctypes.Error(ShareAuthToken(s.conn.authTokens.mark(ctx), "Txn", nil, nil, nil, func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
		meanwhile()
		return rpctypes.ErrGRPCPermissionDenied
	}))
}

func TestShareAuthToken_ReplacedAfterARejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		for _, want := range []string{"token 1", "token 2", "token 3"} {
			for range 2 {
				authToken, err := s.logIn(t.Context())
				require.NoError(t, err)
				require.Equal(t, want, authToken)
			}
			s.reject(t.Context()) // by a member that doesn't know the new auth token yet
			authToken, err := s.logIn(t.Context())
			require.NoError(t, err)
			require.Equal(t, want, authToken)
			time.Sleep(authTokenGrace)
			s.reject(t.Context())
		}
	})
}

// The client has a password, and a certificate whose user has no permissions. If etcd denies a
// request that carried no auth token, clientv3 must be made to log in.
func TestShareAuthToken_UserOfTheCertificate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		require.ErrorIs(t, s.deny(t.Context(), func() {}), rpctypes.ErrPermissionDenied, "the client has no password")
		s.conn.Etcd.Username = "user"
		for range 2 {
			require.ErrorIs(t, s.deny(t.Context(), func() {}), rpctypes.ErrUserEmpty)
			_, err := s.logIn(t.Context())
			require.NoError(t, err)
			require.ErrorIs(t, s.deny(t.Context(), func() {}), rpctypes.ErrPermissionDenied, "the user with the password lacks permission")
			time.Sleep(authTokenGrace)
			require.ErrorIs(t, s.deny(t.Context(), func() { s.reject(t.Context()) }), rpctypes.ErrUserEmpty, "clientv3 may have sent the request without an auth token")
		}
	})
}

// etcd restarts just after a login, so all members reject the new auth token. The client retries
// the request only a few times before it logs in again.
func TestShareAuthToken_RejectedDuringGracePeriod(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster, network := newSecuredNetwork(t, 3)
		var requests atomic.Int64
		conn := newUserConn(t, network, ShareAuthToken,
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				if _, ok := req.(*pb.TxnRequest); ok {
					requests.Add(1)
				}
				return invoke(ctx, method, req, reply, cc, opts...)
			})
		cluster.ExpireTokens()
		require.NoError(t, conn.read(time.Minute)) // logs in
		cluster.ExpireTokens()
		requests.Store(0)
		before, began := network.Logins(), time.Now()
		require.NoError(t, conn.read(time.Minute))
		require.Equal(t, 1, network.Logins()-before)
		require.Less(t, time.Since(began), authTokenGrace+200*ms)
		require.Less(t, requests.Load(), int64(150), "with jitter there are 40 to 90, and without the backoff over 300")
	})
}

// etcd 3.4.13 rejects even a login if it carries an invalid auth token. Returning an empty auth
// token makes clientv3 drop the old one, so that the next login succeeds.
func TestShareAuthToken_RejectedLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		s.err = rpctypes.ErrGRPCInvalidAuthToken
		authToken, err := s.logIn(t.Context())
		require.NoError(t, err)
		require.Empty(t, authToken)
		s.err = nil
		authToken, err = s.logIn(t.Context())
		require.NoError(t, err)
		require.Equal(t, "token 2", authToken)
	})
}

// A rejection that arrives after the auth token has been replaced must not discard the new one.
func TestShareAuthToken_LateRejection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newLoginServer(t)
		_, err := s.logIn(t.Context())
		require.NoError(t, err)
		time.Sleep(authTokenGrace)
		var late sync.WaitGroup
		late.Go(func() { s.rejectAfter(t.Context(), time.Minute) })
		synctest.Wait()
		s.reject(t.Context())
		_, err = s.logIn(t.Context())
		require.NoError(t, err)
		late.Wait()
		authToken, err := s.logIn(t.Context())
		require.NoError(t, err)
		require.Equal(t, "token 2", authToken)
	})
}

// A program may send its own login to check a user's password, and must not get a cached response.
func TestShareAuthToken_LeavesOtherRequestsAlone(t *testing.T) {
	calls := 0
	for range 2 {
		require.NoError(t, ShareAuthToken(t.Context(), "Authenticate", nil, &pb.AuthenticateResponse{}, nil,
			func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
				calls++
				return nil
			}))
	}
	require.Equal(t, 2, calls)
}

// The client has a password, and a certificate for another user. Its auth token expires, and the
// request that triggers the next login is canceled, which leaves clientv3 3.5 without an auth
// token. Later requests must still succeed.
func TestCertificateOfAnotherUser(t *testing.T) {
	cluster := memetcd.New(memetcd.Config{})
	defer cluster.Close()
	addRoot(t, cluster.Leader())
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer cluster.Leader().Serve(listener)()
	var slow atomic.Bool // makes the next login wait for proceed
	arrived, proceed, responded := make(chan struct{}, 1), make(chan struct{}), make(chan struct{}, 1)
	server := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if _, ok := reply.(*pb.AuthenticateResponse); ok && slow.Swap(false) {
			arrived <- struct{}{}
			<-proceed
			defer func() { responded <- struct{}{} }()
		}
		err := invoke(ctx, method, req, reply, cc, opts...)
		if errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) { // etcd takes the user from the certificate
			err = rpctypes.ErrGRPCPermissionDenied
		}
		return err
	}
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{listener.Addr().String()}, Username: "root", Password: password, DialTimeout: time.Minute,
		DialOptions: []grpc.DialOption{grpc.WithChainUnaryInterceptor(ShareAuthToken, server)}, Logger: clientv3.NewCtxClient(t.Context()).GetLogger(),
	})
	require.NoError(t, err)
	defer etcd.Close()
	conn := NewConn(etcd)
	defer conn.Close()
	write := func(ctx context.Context) error {
		put := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("key")}}}
		return Do(Limit{Ctx: ctx, Deadline: time.Now().Add(time.Minute)}, conn, func(ctx context.Context) (*pb.TxnResponse, error) {
			return conn.KV.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{put}})
		}).Err
	}
	require.NoError(t, write(t.Context()))
	cluster.ExpireTokens()
	slow.Store(true)
	ctx, giveUp := context.WithCancel(t.Context())
	go func() {
		<-arrived
		giveUp()
	}()
	require.ErrorIs(t, write(ctx), context.Canceled)
	close(proceed)
	<-responded
	require.NoError(t, write(t.Context()))
}

// The auth token of the login in clientv3.New serves until etcd rejects it. Until then, a denial is
// final.
func TestShareAuthToken_FirstLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(KeepFirstLogin(t.Context()), time.Minute)
		defer cancel()
		_, err := LogIn(ctx, 1, func(_ context.Context, _ string, _, reply any, _ ...grpc.CallOption) error {
			reply.(*pb.AuthenticateResponse).Token = "first"
			return nil
		}, &pb.AuthenticateRequest{})
		require.NoError(t, err)
		s := &loginServer{conn: NewConn(clientv3.NewCtxClient(ctx))}
		defer s.conn.Close()
		s.conn.Etcd.Username = "root"
		require.ErrorIs(t, s.deny(ctx, func() {}), rpctypes.ErrPermissionDenied)
		time.Sleep(authTokenGrace)
		s.reject(ctx)
		authToken, err := s.logIn(ctx)
		require.NoError(t, err)
		require.Equal(t, "token 1", authToken)
	})
}
