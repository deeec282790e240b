package request

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// tokens has the login token of a Conn, which shows etcd that the user has logged in. In this
// package each token is a login token.
//
// If the user has a password, etcd's client requests a token before it opens a stream, and after
// etcd has refused the token of a request. It adds the token to each request, and etcd ignores any
// other. So a Conn cannot use a token of its own. Instead, the interceptor ShareAuthToken answers the
// requests for a token. They get the same one until etcd refuses that. The token is
//
//   - requested: one request for it is under way
//   - known: tokens.shared returns it to etcd's client
//   - used: etcd's client has it
//   - refused: etcd's client requests another one
//
// The file own.go is for an etcd client without ShareAuthToken.
type authTokens struct {
	conn *Conn

	intercepted atomic.Bool // the etcd client has ShareAuthToken
	shared      sharedLogin[*pb.AuthenticateResponse]

	// used is the token of etcd's client. It is nil if that may have none: version 3.5 forgets a
	// refused token, and gets the next one only if its request is not given up.
	used atomic.Pointer[authToken]

	perStream streamLogins // of an etcd client without ShareAuthToken

	checking atomic.Bool // check runs
}

type authToken = loginResult[*pb.AuthenticateResponse]

// ShareAuthToken is an interceptor that must come after the interceptor of etcd's client. It changes
// only requests of a Conn.
func ShareAuthToken(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	t, _ := ctx.Value(authTokensKey{}).(*authTokens)
	if t == nil {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	t.intercepted.Store(true)
	if out, ok := reply.(*pb.AuthenticateResponse); ok {
		return t.share(ctx, out, func(ctx context.Context) (*pb.AuthenticateResponse, error) {
			ctx = unmark(ctx) // the interceptor may be there twice
			resp := &pb.AuthenticateResponse{}
			return resp, invoke(ctx, method, req, resp, cc) // opts may refer to variables of a caller that has given up
		})
	}
	used := t.used.Load()
	err := invoke(ctx, method, req, reply, cc, opts...)
	if ctx.Value(denialKey{}) != nil && errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
		return err
	}
	err = t.handleError(used, err)
	if AuthTokenRejected(rpctypes.Error(err)) && used != nil && used == t.shared.known() {
		// Etcd's client now repeats the request with the same token. Each pause doubles the age of the
		// token, so only a few requests follow before the client gets another one.
		age := time.Since(used.receivedAt)
		syncutil.Sleep(ctx, min(age, authTokenGrace-age))
	}
	return err
}

// share answers a request for a token. The answer has no token if etcd refuses the request because
// of the last token, as version 3.4.13 does. Etcd's client then forgets that token, and requests
// another one later.
func (t *authTokens) share(ctx context.Context, out *pb.AuthenticateResponse, request func(context.Context) (*pb.AuthenticateResponse, error)) error {
	login, err := t.shared.get(ctx, request)
	if err != nil {
		t.used.Store(nil)
		if AuthTokenRejected(rpctypes.Error(err)) {
			return nil
		}
		return err
	}
	out.Header, out.Token = login.value.Header, login.value.Token
	t.used.Store(login)
	return nil
}

// errNoToken makes etcd's client request a token. Etcd returns this error for a request without a
// token, unless the client has a certificate. Then etcd takes the user from that, and denies what
// this user may not do.
var errNoAuthToken = rpctypes.ErrGRPCUserEmpty

// explain returns the error of a request that was sent when etcd's client had the token used.
func (t *authTokens) handleError(used *authToken, err error) error {
	switch etcdErr := rpctypes.Error(err); {
	case AuthTokenRejected(etcdErr):
		t.rejected(used)
	case t.conn.Etcd.Username != "" && errors.Is(etcdErr, rpctypes.ErrPermissionDenied) && (used == nil || used != t.used.Load()):
		err = errNoAuthToken
	default:
		return err
	}
	t.used.Store(nil)
	return err
}

// youth is how long a token stays after it was refused. A member that is a little behind does not
// know a new token yet. Etcd's client then sends the request to the next member.
const authTokenGrace = time.Second

// refused records that a member has rejected a token. While the endpoints belong to two clusters,
// one of them rejects every token, so logging in again would not help.
func (t *authTokens) rejected(used *authToken) {
	if used != nil && time.Since(used.receivedAt) >= authTokenGrace && t.conn.cluster.err() == nil {
		t.shared.forget(used)
	}
}

// gotSince reports whether the client has got a token since then.
func (t *authTokens) loggedInSince(start time.Time) bool {
	login := t.shared.known()
	return login != nil && login.receivedAt.After(start) || t.perStream.loggedInSince(start)
}

// AuthTokenRejected reports whether etcd has refused a request because of its token, and may accept it
// with another one.
func AuthTokenRejected(err error) bool {
	return errors.Is(err, rpctypes.ErrInvalidAuthToken) || errors.Is(err, rpctypes.ErrAuthOldRevision) || errors.Is(err, rpctypes.ErrUserEmpty)
}

// HasCredentials reports whether the client has a password, or may have a client certificate.
func (c *Conn) HasCredentials() bool {
	return c.Etcd.Username != "" || slices.ContainsFunc(c.Etcd.Endpoints(), func(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") })
}

type authTokensKey struct{}

// mark marks the requests of a Conn for ShareAuthToken.
func (t *authTokens) mark(ctx context.Context) context.Context {
	return context.WithValue(ctx, authTokensKey{}, t)
}

// unmark hides a request from ShareAuthToken.
func unmark(ctx context.Context) context.Context {
	return context.WithValue(ctx, authTokensKey{}, (*authTokens)(nil))
}

// IsMarked reports whether this package already retries a request.
func IsMarked(ctx context.Context) bool { return ctx.Value(authTokensKey{}) != nil }

type denialKey struct{}

// ExpectDenial marks a request that etcd is meant to deny, so that the denial causes no login.
// clientv3 3.5 drops its auth token during a login, which makes concurrent requests fail.
func ExpectDenial(ctx context.Context) context.Context {
	return context.WithValue(ctx, denialKey{}, true)
}
