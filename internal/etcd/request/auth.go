package request

import (
	"cmp"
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

// authTokens manages a Conn's auth token, which proves to etcd that the user has logged in.
//
// If the user has a password, clientv3 logs in before it opens each stream, and whenever etcd
// rejects a request's auth token. It attaches its auth token to every request, and etcd ignores any
// other, so a Conn can't supply its own. Instead, [ShareAuthToken] intercepts clientv3's logins,
// and returns the same auth token to all of them until etcd rejects it. An auth token goes through
// these states:
//
//   - requested: a single login is in flight
//   - known: authTokens.shared caches it, and returns it to clientv3
//   - used: clientv3 attaches it to requests
//   - rejected: authTokens.shared forgets it, so clientv3's next login reaches etcd
//
// For an etcd client without ShareAuthToken, see [streamLogins].
type authTokens struct {
	conn *Conn

	intercepted atomic.Bool // ShareAuthToken has seen a request, so it is installed
	shared      sharedLogin[*pb.AuthenticateResponse]

	// used is the auth token that clientv3 holds, or nil if it may hold none. clientv3 3.5 discards
	// a rejected auth token, and gets no replacement if the request is canceled during the login.
	used atomic.Pointer[authToken]

	perStream streamLogins // only for an etcd client without ShareAuthToken

	checking atomic.Bool // [authTokens.check] is running
}

// An authToken is the result of a successful login.
type authToken = loginResult[*pb.AuthenticateResponse]

// ShareAuthToken is a gRPC interceptor that lets all requests and streams of a [Conn] share one
// auth token. It must be chained after clientv3's own interceptor, and leaves other requests alone.
func ShareAuthToken(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	t, _ := ctx.Value(authTokensKey{}).(*authTokens)
	if t == nil {
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	t.intercepted.Store(true)
	if out, ok := reply.(*pb.AuthenticateResponse); ok {
		return t.share(ctx, out, func(ctx context.Context) (*pb.AuthenticateResponse, error) {
			ctx = unmark(ctx) // the interceptor may be installed twice
			resp := &pb.AuthenticateResponse{}
			on := t.conn.router.roundRobin
			if !t.conn.router.spreadsLogins() {
				on = t.conn.router.acquire()
				defer t.conn.router.release(on)
			}
			// Omit opts, which may point to the variables of a caller that has since returned.
			return resp, invoke(ctx, method, req, resp, cmp.Or(on.cc, cc))
		})
	}
	used := t.used.Load()
	err := invoke(ctx, method, req, reply, cc, opts...)
	if ctx.Value(probeKey{}) != nil {
		if AuthTokenRejected(rpctypes.Error(err)) {
			return nil // clientv3 3.5 would discard its auth token, which may be newer than the probe's
		}
		return err
	}
	if ctx.Value(denialKey{}) != nil && errors.Is(rpctypes.Error(err), rpctypes.ErrPermissionDenied) {
		return err
	}
	err = t.handleError(used, err)
	if AuthTokenRejected(rpctypes.Error(err)) && used != nil && used == t.shared.known() {
		// The auth token is still cached, so clientv3 will retry with the same one. Sleeping for as
		// long as the auth token has existed doubles its age. That leaves room for only a few
		// retries before authTokenGrace is over and the auth token is replaced.
		age := time.Since(used.receivedAt)
		syncutil.Sleep(ctx, min(age, authTokenGrace-age))
	}
	return err
}

// share serves one of clientv3's logins from the shared login.
//
// etcd 3.4.13 rejects a login that carries the old auth token. In that case, share reports success
// with an empty auth token, which makes clientv3 drop the old one and log in again later.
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

// errNoAuthToken makes clientv3 log in. etcd returns it for a request without an auth token, unless
// the client has a TLS certificate. In that case, etcd takes the user from the certificate, and
// denies whatever that user may not do.
var errNoAuthToken = rpctypes.ErrGRPCUserEmpty

// handleError updates the auth token's state after a request, and returns the error that clientv3
// should see. used is the auth token that clientv3 held when the request was sent. If a denied
// request may have carried no auth token, the error becomes [errNoAuthToken].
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

// authTokenGrace is how long after a login the new auth token is kept even if a member rejects it.
// A member that lags slightly doesn't know the auth token yet, and clientv3 retries on the next
// member.
const authTokenGrace = time.Second

// rejected discards an auth token that a member has rejected. It keeps the auth token in two cases:
//
//   - The auth token is younger than [authTokenGrace].
//   - The endpoints belong to two clusters. One of them rejects every auth token, so logging in
//     again would not help.
func (t *authTokens) rejected(used *authToken) {
	if used != nil && time.Since(used.receivedAt) >= authTokenGrace && t.conn.cluster.err() == nil {
		t.shared.forget(used)
	}
}

// loggingIn reports whether requests may be waiting for a login.
func (t *authTokens) loggingIn() bool {
	// Until ShareAuthToken has seen a request, the Conn assumes that it isn't installed. The first
	// request may therefore have recorded in perStream that a login is needed. That record counts
	// only if the assumption still holds.
	return t.shared.inFlight() || t.conn.LogsInPerStream() && t.perStream.isNeeded()
}

// loggedInSince reports whether the client obtained an auth token after the given time.
func (t *authTokens) loggedInSince(start time.Time) bool {
	login := t.shared.known()
	return login != nil && login.receivedAt.After(start) || t.perStream.loggedInSince(start)
}

// AuthTokenRejected reports whether err means that etcd rejected a request's auth token, and may
// accept the request with a new one.
func AuthTokenRejected(err error) bool {
	return errors.Is(err, rpctypes.ErrInvalidAuthToken) || errors.Is(err, rpctypes.ErrAuthOldRevision) || errors.Is(err, rpctypes.ErrUserEmpty)
}

// HasCredentials reports whether the client has a password, or may have a client certificate.
func (c *Conn) HasCredentials() bool {
	return c.Etcd.Username != "" || slices.ContainsFunc(c.Etcd.Endpoints(), func(endpoint string) bool { return strings.HasPrefix(endpoint, "https://") })
}

type authTokensKey struct{}

// mark returns a context that identifies a request to [ShareAuthToken] as belonging to t's Conn.
func (t *authTokens) mark(ctx context.Context) context.Context {
	return context.WithValue(ctx, authTokensKey{}, t)
}

// unmark returns a context that makes [ShareAuthToken] ignore a request. [IsMarked] still reports
// true for that context.
func unmark(ctx context.Context) context.Context {
	return context.WithValue(ctx, authTokensKey{}, (*authTokens)(nil))
}

// IsMarked reports whether ctx belongs to a request from this package, which other interceptors
// therefore needn't retry.
func IsMarked(ctx context.Context) bool { return ctx.Value(authTokensKey{}) != nil }

// probeKey marks the context of a probe, which never triggers a login.
type probeKey struct{}

type denialKey struct{}

// ExpectDenial marks a request that etcd is expected to deny, so that the denial doesn't trigger a
// login. clientv3 3.5 drops its auth token during a login, which makes concurrent requests fail.
func ExpectDenial(ctx context.Context) context.Context {
	return context.WithValue(ctx, denialKey{}, true)
}
