package request

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// ownLogins are those of an etcd client without ShareAuthToken, which logs in by itself: before it
// opens a stream, and when etcd has refused the token of a request. It gives the login up together
// with the stream or the request. After a restart of etcd, many such clients would keep it busy
// with logins for ever. So a Conn
//
//   - lets no request log in: see withoutLogin
//   - opens a stream instead, for which all refused requests wait: see await
//   - does not give up a stream while the etcd client logs in for it: see Opener
type streamLogins struct {
	mu     sync.Mutex    // guards all below
	last   time.Time     // when the etcd client has last logged in
	needed chan struct{} // closed at the next login; nil if the last token is good as far as the Conn knows
}

// LogsInPerStream reports whether each stream costs a login, because the etcd client has no ShareAuthToken.
func (c *Conn) LogsInPerStream() bool {
	return c.Etcd.Username != "" && !c.authTokens.intercepted.Load()
}

// call sends a request, and lets only an etcd client with ShareAuthToken log in.
func call[Request, Response any](ctx context.Context, c *Conn, send func(context.Context, Request, ...grpc.CallOption) (Response, error),
	r Request, opts ...grpc.CallOption) (Response, error) {
	if !c.LogsInPerStream() {
		return send(ctx, r, opts...)
	}
	sent := time.Now()
	resp, err := withoutLogin(ctx, send, r, opts...)
	if AuthTokenRejected(err) {
		c.authTokens.perStream.rejected(c, sent)
	}
	return resp, err
}

// withoutLogin sends a request. If etcd refuses its token, withoutLogin ends its ctx, because
// etcd's client would log in.
func withoutLogin[Request, Response any](ctx context.Context, send func(context.Context, Request, ...grpc.CallOption) (Response, error),
	r Request, opts ...grpc.CallOption) (Response, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	resp, err := send(ctx, r, append(opts, grpc.OnFinish(func(err error) {
		if err = Error(err); AuthTokenRejected(err) {
			cancel(err)
		}
	}))...)
	if rejection := context.Cause(ctx); AuthTokenRejected(rejection) {
		err = rejection
	}
	return resp, err
}

// refused records that etcd has refused the token of a request that was sent then.
func (s *streamLogins) rejected(c *Conn, sent time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.needed != nil || sent.Sub(s.last) < authTokenGrace {
		return
	}
	s.needed = make(chan struct{})
	if unused := c.Renewals.known(); c.Renewals.forget(unused) { // await needs another login
		unused.value.Cancel()
	}
}

// afterLogin returns send for an etcd client without ShareAuthToken.
func afterLogin[T any](c *Conn, send func(context.Context) (T, error)) func(context.Context) (T, error) {
	return func(ctx context.Context) (value T, err error) {
		if err := c.authTokens.perStream.await(ctx, c); err != nil {
			return value, err
		}
		if value, err = send(ctx); AuthTokenRejected(err) {
			err = rejectedAuthToken{err}
		}
		return value, err
	}
}

// refusedToken is the error of a request that can be sent again after a login.
type rejectedAuthToken struct{ error }

func (r rejectedAuthToken) Unwrap() error { return r.error }

// await returns when the etcd client has a token that etcd may accept.
func (s *streamLogins) await(ctx context.Context, c *Conn) error {
	s.mu.Lock()
	needed := s.needed
	s.mu.Unlock()
	if needed == nil || !c.LogsInPerStream() {
		return nil
	}
	until, cancel := syncutil.Until(ctx, needed, func() error { return nil })
	defer cancel()
	_, err := c.Renewals.get(until, "")
	if syncutil.Closed(needed) {
		c.recheck() // a member of another cluster rejects every token
		return nil
	}
	return err
}

// streamOpened records that the etcd client has opened a stream, for which it has logged in unless
// it has ShareAuthToken.
func (t *authTokens) streamOpened() {
	if t.conn.LogsInPerStream() {
		t.perStream.loggedIn()
	}
}

// done records that the etcd client has logged in.
func (s *streamLogins) loggedIn() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last = time.Now()
	if s.needed != nil {
		close(s.needed)
		s.needed = nil
	}
}

// since reports whether the etcd client has logged in since then.
func (s *streamLogins) loggedInSince(start time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.last.After(start)
}
