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
type ownLogins struct {
	mu     sync.Mutex    // guards all below
	last   time.Time     // when the etcd client has last logged in
	wanted chan struct{} // closed at the next login; nil if the last token is good as far as the Conn knows
}

// LogsInPerStream reports whether each stream costs a login, because the etcd client has no ShareAuthToken.
func (c *Conn) LogsInPerStream() bool { return c.Etcd.Username != "" && !c.tokens.intercepted.Load() }

// call sends a request, and lets only an etcd client with ShareAuthToken log in.
func call[Request, Answer any](ctx context.Context, c *Conn, send func(context.Context, Request, ...grpc.CallOption) (Answer, error),
	r Request, opts ...grpc.CallOption) (Answer, error) {
	if !c.LogsInPerStream() {
		return send(ctx, r, opts...)
	}
	sent := time.Now()
	answer, err := withoutLogin(ctx, send, r, opts...)
	if AuthTokenRejected(err) {
		c.tokens.own.refused(c, sent)
	}
	return answer, err
}

// withoutLogin sends a request. If etcd refuses its token, withoutLogin ends its ctx, because
// etcd's client would log in.
func withoutLogin[Request, Answer any](ctx context.Context, send func(context.Context, Request, ...grpc.CallOption) (Answer, error),
	r Request, opts ...grpc.CallOption) (Answer, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	answer, err := send(ctx, r, append(opts, grpc.OnFinish(func(err error) {
		if err = Error(err); AuthTokenRejected(err) {
			cancel(err)
		}
	}))...)
	if refusal := context.Cause(ctx); AuthTokenRejected(refusal) {
		err = refusal
	}
	return answer, err
}

// refused records that etcd has refused the token of a request that was sent then.
func (o *ownLogins) refused(c *Conn, sent time.Time) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.wanted != nil || sent.Sub(o.last) < youth {
		return
	}
	o.wanted = make(chan struct{})
	if unused := c.Renewals.known(); c.Renewals.forget(unused) { // await needs another login
		unused.value.Cancel()
	}
}

// afterLogin returns send for an etcd client without ShareAuthToken.
func afterLogin[T any](c *Conn, send func(context.Context) (T, error)) func(context.Context) (T, error) {
	return func(ctx context.Context) (value T, err error) {
		if err := c.tokens.own.await(ctx, c); err != nil {
			return value, err
		}
		if value, err = send(ctx); AuthTokenRejected(err) {
			err = refusedToken{err}
		}
		return value, err
	}
}

// refusedToken is the error of a request that can be sent again after a login.
type refusedToken struct{ error }

func (r refusedToken) Unwrap() error { return r.error }

// await returns when the etcd client has a token that etcd may accept.
func (o *ownLogins) await(ctx context.Context, c *Conn) error {
	o.mu.Lock()
	wanted := o.wanted
	o.mu.Unlock()
	if wanted == nil || !c.LogsInPerStream() {
		return nil
	}
	until, cancel := syncutil.Until(ctx, wanted, func() error { return nil })
	defer cancel()
	_, err := c.Renewals.get(until, "")
	if syncutil.Closed(wanted) {
		c.recheck() // a member of another cluster rejects every token
		return nil
	}
	return err
}

// streamOpened records that the etcd client has opened a stream, for which it has logged in unless
// it has ShareAuthToken.
func (t *tokens) streamOpened() {
	if t.conn.LogsInPerStream() {
		t.own.done()
	}
}

// done records that the etcd client has logged in.
func (o *ownLogins) done() {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.last = time.Now()
	if o.wanted != nil {
		close(o.wanted)
		o.wanted = nil
	}
}

// since reports whether the etcd client has logged in since then.
func (o *ownLogins) since(start time.Time) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.last.After(start)
}
