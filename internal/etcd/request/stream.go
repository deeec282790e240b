package request

import (
	"context"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
)

// A Stream is a gRPC stream to one member.
type Stream[T any] struct {
	Client T
	Route  *Route // the route that was current when the stream was opened
	Cancel context.CancelFunc

	// DropAuthToken must be called if etcd rejects the stream's auth token. The next stream then
	// gets a new auth token, unless the rejected one had only just been issued.
	DropAuthToken func()

	conn    *Conn
	address string // of the member
}

// Superseded reports whether the caller should replace the stream, because its member is bad or its
// connection is no longer needed. It always returns false if every stream costs a login. Such a
// stream is kept until a [Watchdog] finds a reason to replace it.
func (s *Stream[T]) Superseded() bool {
	return !s.conn.LogsInPerStream() && s.conn.router.superseded(s.Route, s.address)
}

// An Opener opens streams of one kind.
type Opener[T interface{ Context() context.Context }] struct {
	open func(context.Context, *Route) (T, error)

	// If every stream costs a login, streams are opened through sharedLogin, which keeps each one
	// until a call to Open claims it.
	sharedLogin[*Stream[T]]
}

func (o *Opener[T]) init(c *Conn, open func(context.Context, *Route) (T, error)) {
	o.conn, o.kind, o.open = c, streamLogin, open
}

// Open opens a stream on the current route. ctx bounds only the opening. The stream then stays open
// until the life context is done or the caller calls Cancel.
func (o *Opener[T]) Open(ctx, life context.Context) (*Stream[T], error) {
	began := time.Now()
	for o.conn.LogsInPerStream() {
		r, err := o.get(ctx)
		if err != nil {
			return nil, err
		}
		// Skip a stream that was closed while it waited to be claimed. The exception is a stream
		// that was opened during this call, which is returned even if it is closed. Retrying here
		// would log in repeatedly, without the caller's backoff.
		if s := r.value; o.forget(r) && (s.Client.Context().Err() == nil || !r.receivedAt.Before(began)) {
			cancel := s.Cancel
			stop := context.AfterFunc(life, cancel)
			s.Cancel = func() {
				stop()
				cancel()
			}
			return s, nil
		}
	}
	return o.openNow(ctx, life)
}

// get opens a stream through [sharedLogin], or returns the one that is waiting there. It doesn't
// claim the stream, which remains available to the next call to [Opener.Open].
func (o *Opener[T]) get(ctx context.Context) (*loginResult[*Stream[T]], error) {
	var opened atomic.Bool // only the first attempt that succeeds keeps its stream
	return o.sharedLogin.get(ctx, func(ctx context.Context) (*Stream[T], error) {
		s, err := o.openNow(ctx, o.conn.life)
		if err == nil && !opened.CompareAndSwap(false, true) {
			s.Cancel()
			err = context.Canceled
		}
		if err != nil {
			return nil, err
		}
		return s, nil
	})
}

// openNow is like [Opener.Open], but doesn't share a login with other calls.
func (o *Opener[T]) openNow(ctx, life context.Context) (*Stream[T], error) {
	c := o.conn
	on := c.router.acquire()
	life, cancel := context.WithCancel(clientv3.WithRequireLeader(life))
	if on.pinned() {
		context.AfterFunc(life, func() { c.router.release(on) })
	}
	stop := context.AfterFunc(ctx, cancel)
	client, err := o.open(c.authTokens.mark(life), on)
	if !stop() && err == nil {
		err = context.Cause(ctx)
	}
	if err != nil {
		cancel()
		// Blame the route only for gRPC's own errors, which are the only ones that keep their
		// status code when Error converts them. etcd's errors come from the login, which may have
		// taken another route.
		if status.Code(Error(err)) == codes.Unavailable {
			c.router.failed(on, err)
		}
		return nil, err
	}
	c.authTokens.streamOpened()
	used := c.authTokens.shared.known()
	s := &Stream[T]{Client: client, Route: on, Cancel: cancel, DropAuthToken: func() { c.authTokens.rejected(used) }, conn: c}
	if p, ok := peer.FromContext(client.Context()); ok {
		s.address = p.Addr.String()
	}
	return s, nil
}

// StreamNeedsLogin reports whether opening a stream now would cost a login.
func (c *Conn) StreamNeedsLogin() bool {
	return c.Etcd.Username != "" && (c.LogsInPerStream() || c.authTokens.shared.known() == nil)
}
