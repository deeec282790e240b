package request

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// streamLogins limits the logins of an etcd client without [ShareAuthToken]. Such a client logs in
// on its own, before it opens each stream and whenever etcd rejects a request's auth token, and it
// abandons the login if the stream or request is canceled. After an etcd restart, many such clients
// could keep etcd busy with abandoned logins forever. To prevent that, a Conn:
//
//   - never lets a request log in; see [withoutLogin]
//   - triggers one login by opening a stream, and makes all rejected requests wait for it; see
//     [streamLogins.await]
//   - doesn't abandon a stream while clientv3 is logging in for it; see [Opener]
type streamLogins struct {
	mu     sync.Mutex    // guards the fields below
	last   time.Time     // when clientv3 last logged in
	needed chan struct{} // closed by the next login; nil unless the auth token was rejected

	discarded bool // clientv3 may have discarded the auth token of the last login
}

// LogsInPerStream reports whether each stream costs a login. That is the case if the etcd client
// has a password and [ShareAuthToken] isn't installed. The interceptor counts as not installed
// until it has seen a request.
func (c *Conn) LogsInPerStream() bool {
	return c.Etcd.Username != "" && !c.authTokens.intercepted.Load()
}

// call sends a unary request. For an etcd client without [ShareAuthToken], it also handles a
// rejected auth token: it keeps clientv3 from logging in, and only records that a login is needed.
func call[Request, Response any](ctx context.Context, c *Conn, send func(context.Context, Request, ...grpc.CallOption) (Response, error),
	r Request, opts ...grpc.CallOption) (Response, error) {
	if !c.LogsInPerStream() {
		return send(ctx, r, opts...)
	}
	sent := time.Now()
	resp, err := withoutLogin(ctx, send, r, opts...)
	if AuthTokenRejected(err) {
		c.authTokens.perStream.rejected(sent)
	}
	return resp, err
}

// withoutLogin sends a unary request. If etcd rejects the auth token, it cancels the request's
// context before clientv3 can log in, and returns the rejection.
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

// rejected records that a login is needed, because etcd rejected the auth token of a request. sent
// is when that request was sent. rejected does nothing unless the request was sent at least
// [authTokenGrace] after the last login, or that login's auth token may be gone.
func (s *streamLogins) rejected(sent time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.needed != nil || sent.Sub(s.last) < authTokenGrace && !(s.discarded && sent.After(s.last)) {
		return
	}
	s.needed = make(chan struct{})
}

// probeRejected records that etcd has rejected the auth token of a probe that was sent at the given
// time. Probes don't wait for a login, and clientv3 3.5 discards its auth token after any
// rejection, even if it has logged in since the request was sent.
func (s *streamLogins) probeRejected(sent time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.discarded = s.discarded || s.last.After(sent)
}

// afterLogin wraps the send function for an etcd client without [ShareAuthToken]. Each attempt
// first waits for a login if one is needed. A rejected auth token becomes a transient error.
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

// rejectedAuthToken wraps the error of a request that can be retried after a login.
type rejectedAuthToken struct{ error }

func (r rejectedAuthToken) Unwrap() error { return r.error }

// await blocks until clientv3 has an auth token that etcd may accept. If a login is needed, await
// triggers it by opening a keepalive stream.
func (s *streamLogins) await(ctx context.Context, c *Conn) error {
	s.mu.Lock()
	needed := s.needed
	s.mu.Unlock()
	if needed == nil {
		return nil
	}
	until, cancel := syncutil.Until(ctx, needed, func() error { return nil })
	defer cancel()
	for c.LogsInPerStream() {
		unclaimed, err := c.Renewals.get(until)
		if syncutil.Closed(needed) {
			c.recheck() // a member of another cluster rejects every auth token
			break
		}
		if err != nil {
			return err
		}
		// This stream was opened before the rejection. Discard it, so that get opens another.
		if c.Renewals.forget(unclaimed) {
			unclaimed.value.Cancel()
		}
	}
	return nil
}

// streamOpened must be called after a stream is opened. If the etcd client lacks [ShareAuthToken],
// clientv3 has just logged in for that stream, and streamOpened records the login.
func (t *authTokens) streamOpened() {
	if t.conn.LogsInPerStream() {
		t.perStream.loggedIn()
	}
}

// loggedIn records a login, and wakes the requests that are waiting for one.
func (s *streamLogins) loggedIn() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.last, s.discarded = time.Now(), false
	if s.needed != nil {
		close(s.needed)
		s.needed = nil
	}
}

func (s *streamLogins) isNeeded() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.needed != nil
}

// loggedInSince reports whether clientv3 logged in after the given time.
func (s *streamLogins) loggedInSince(start time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.last.After(start)
}
