package request

import (
	"context"
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A sharedLogin deduplicates a request that costs etcd a login, which takes about 80 ms of CPU
// time. etcd spends that time even if the client cancels the request. Therefore:
//
//   - Only one request is in flight at a time.
//   - The request continues when its callers give up.
//   - Its result is cached for later callers.
type sharedLogin[T any] struct {
	conn *Conn
	kind loginKind

	mu      sync.Mutex      // guards the fields below
	last    *loginResult[T] // in flight or finished; nil if the next caller must send a request
	backoff time.Duration   // delay after the most recent request if it failed, otherwise 0
}

// A loginResult is the outcome of one request by a [sharedLogin].
type loginResult[T any] struct {
	done       chan struct{} // closed once the fields below are set
	value      T
	err        error
	receivedAt time.Time // when the request finished
	retryAt    time.Time // if err is set, the earliest time for another request
}

const (
	// loginRound is how long the client waits for a login before it abandons all attempts and
	// starts over.
	loginRound = 5 * time.Minute

	// minLoginBackoff and maxLoginBackoff bound the delay after a failed login. A wrong password
	// costs etcd as much time as the right one.
	minLoginBackoff = 250 * time.Millisecond
	maxLoginBackoff = 8 * time.Second
)

// get returns the cached result. If a request is in flight, get waits for its result. get calls
// send to start a new request if nothing is cached, or if the cached result is an error whose
// backoff has elapsed.
func (l *sharedLogin[T]) get(ctx context.Context, send func(context.Context) (T, error)) (*loginResult[T], error) {
	life := l.conn.life
	l.mu.Lock()
	last := l.last
	if last == nil || syncutil.Closed(last.done) && last.err != nil && !time.Now().Before(last.retryAt) {
		last = &loginResult[T]{done: make(chan struct{})}
		l.last = last
		l.conn.tasks.Go(func() {
			// Detach from the caller, but keep the context's values for interceptors.
			ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
			defer context.AfterFunc(life, cancel)()
			l.run(ctx, last, send)
		})
	}
	l.mu.Unlock()
	select {
	case <-last.done:
		return last, last.err
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-life.Done():
		return nil, life.Err()
	}
}

// run sends the request until it gets a result or ctx is done. It stores the outcome in the given
// loginResult, and wakes the callers that are waiting for it.
func (l *sharedLogin[T]) run(ctx context.Context, last *loginResult[T], send func(context.Context) (T, error)) {
	l.conn.beginLogin()
	r := Result[T]{Err: ErrNoAnswer}
	// Never time out, because that would fail callers that still have time left.
	for errors.Is(r.Err, ErrNoAnswer) && ctx.Err() == nil {
		r = do(loginLimit(ctx, time.Now().Add(loginRound), l.kind), l.conn, send)
	}
	last.value, last.err, last.receivedAt = r.Value, r.Err, time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	err := rpctypes.Error(r.Err)
	if l.backoff = min(max(minLoginBackoff, 2*l.backoff), maxLoginBackoff); err == nil || AuthTokenRejected(err) || errors.Is(err, rpctypes.ErrAuthNotEnabled) {
		l.backoff = 0 // an operator may enable authentication at any moment
	}
	last.retryAt = time.Now().Add(l.backoff)
	close(last.done)
}

// known returns the cached result of a successful request. It returns nil if nothing is cached, or
// if the most recent request is still in flight or has failed.
func (l *sharedLogin[T]) known() *loginResult[T] {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last != nil && syncutil.Closed(l.last.done) && l.last.err == nil {
		return l.last
	}
	return nil
}

func (l *sharedLogin[T]) inFlight() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.last != nil && !syncutil.Closed(l.last.done)
}

// forget discards r if it is the cached result, so that the next call to get sends a request. It
// reports whether it did.
func (l *sharedLogin[T]) forget(r *loginResult[T]) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r == nil || l.last != r {
		return false
	}
	l.last = nil
	return true
}

// loginLimit returns the [Limit] for a login. Its context makes a member without an etcd leader
// reject the login instead of hanging.
func loginLimit(ctx context.Context, deadline time.Time, kind loginKind) Limit {
	return Limit{Ctx: clientv3.WithRequireLeader(ctx), Deadline: deadline, login: kind}
}
