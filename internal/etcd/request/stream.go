package request

import (
	"context"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/peer"
)

// A Stream is a gRPC stream to one member.
type Stream[T any] struct {
	Client T
	Member string // the member's address
	Cancel context.CancelFunc

	// DropAuthToken must be called if etcd rejects the stream's auth token. The next stream then
	// gets a new auth token, unless the rejected one had only just been issued.
	DropAuthToken func()
}

// An Opener opens streams of one kind.
type Opener[T interface{ Context() context.Context }] struct {
	open func(context.Context) (T, error)

	// If every stream costs a login, streams are opened through sharedLogin, which keeps each one
	// until a call to Open claims it.
	sharedLogin[*Stream[T]]
}

// Open opens a stream, if possible to a member other than avoid. ctx bounds only the opening: the
// stream stays open until life is done or the caller calls Cancel.
func (o *Opener[T]) Open(ctx, life context.Context, avoid string) (*Stream[T], error) {
	began := time.Now()
	for o.conn.LogsInPerStream() {
		r, err := o.get(ctx, avoid)
		if err != nil {
			return nil, err
		}
		// Skip a stream that was closed while it waited to be claimed. Return one that was opened
		// during this call even if it is closed, because retrying here would log in repeatedly
		// without the caller's backoff.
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
	return o.openAnother(ctx, life, avoid, 2*o.conn.Members()-1)
}

// get opens a stream through [sharedLogin], or returns the one that is waiting there. It doesn't
// claim the stream, which remains available to the next call to [Opener.Open].
func (o *Opener[T]) get(ctx context.Context, avoid string) (*loginResult[*Stream[T]], error) {
	var opened atomic.Bool // only the first attempt that succeeds keeps its stream
	return o.sharedLogin.get(ctx, func(ctx context.Context) (*Stream[T], error) {
		s, err := o.openAnother(ctx, o.conn.life, avoid, 2)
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

// openAnother opens streams until one reaches a member other than avoid, or attempts run out, in
// which case it returns the last one. gRPC picks members round-robin, but all the client's requests
// take turns, so two streams in a row may reach the same unresponsive member.
func (o *Opener[T]) openAnother(ctx, life context.Context, avoid string, attempts int) (*Stream[T], error) {
	life = clientv3.WithRequireLeader(life)
	for ; ; attempts-- {
		life, cancel := context.WithCancel(life)
		stop := context.AfterFunc(ctx, cancel)
		client, err := o.open(o.conn.authTokens.mark(life))
		if !stop() && err == nil {
			err = context.Cause(ctx)
		}
		if err != nil {
			cancel()
			return nil, err
		}
		o.conn.authTokens.streamOpened()
		member := ""
		if p, ok := peer.FromContext(client.Context()); ok {
			member = p.Addr.String()
		}
		if attempts <= 1 || member != avoid {
			used := o.conn.authTokens.shared.known()
			return &Stream[T]{client, member, cancel, func() { o.conn.authTokens.rejected(used) }}, nil
		}
		cancel()
	}
}

// StreamNeedsLogin reports whether opening a stream now would cost a login.
func (c *Conn) StreamNeedsLogin() bool {
	return c.Etcd.Username != "" && (c.LogsInPerStream() || c.authTokens.shared.known() == nil)
}
