package request

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A sharedLogin deduplicates a request that costs etcd a login, which takes about 80 ms of CPU
// time. etcd spends that time even if the client cancels the request, so only one is in flight at a
// time, it continues when its callers give up, and its result is cached for later callers.
type sharedLogin[T any] struct {
	conn *Conn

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
	// loginInterval is the longest wait before a login is first hedged to other members.
	loginInterval = 3 * time.Second

	// loginTimeout is the wait before a login is resent if there is only one member, for which the
	// duplicate is as expensive as the original.
	loginTimeout = maxDelay

	// restartWindow is how long after a broken connection etcd is assumed to be busy with the
	// logins that follow a restart.
	restartWindow = time.Minute

	// loginRound is how long the client waits before it abandons all attempts and starts over.
	loginRound = 5 * time.Minute

	// maxLoginBackoff caps the delay after a failed login. A wrong password costs etcd as much time
	// as the right one.
	maxLoginBackoff = 8 * time.Second
)

// get returns the cached result, waiting for the request in flight if there is one. It starts a new
// request with send if nothing is cached, or if the cached result is an error whose backoff has
// elapsed.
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

// run sends the request until it gets a result or ctx is done, and publishes the outcome in last.
func (l *sharedLogin[T]) run(ctx context.Context, last *loginResult[T], send func(context.Context) (T, error)) {
	// A lease has to survive a login that goes to an unresponsive member.
	hedge := cmp.Or(l.conn.TTL/4, loginInterval)
	// After a restart, though, all clients log in together, and early hedges would multiply that
	// load. They aren't needed then, because gRPC doesn't use a member that it can't reconnect to.
	if l.conn.sinceDisconnect() < restartWindow {
		hedge = loginInterval
	}
	r := Result[T]{Err: ErrNoAnswer}
	// Never time out, because that would fail callers that still have time left.
	for errors.Is(r.Err, ErrNoAnswer) && ctx.Err() == nil {
		r = do(l.conn.loginLimit(ctx, time.Now().Add(loginRound), hedge), l.conn, send)
	}
	last.value, last.err, last.receivedAt = r.Value, r.Err, time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	err := rpctypes.Error(r.Err)
	if l.backoff = min(max(MaxBackoff, 2*l.backoff), maxLoginBackoff); err == nil || AuthTokenRejected(err) || errors.Is(err, rpctypes.ErrAuthNotEnabled) {
		l.backoff = 0 // an operator may enable authentication at any moment
	}
	last.retryAt = time.Now().Add(l.backoff)
	close(last.done)
}

// known returns the cached result, or nil if there is none, it is still in flight, or it is an
// error.
func (l *sharedLogin[T]) known() *loginResult[T] {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last != nil && syncutil.Closed(l.last.done) && l.last.err == nil {
		return l.last
	}
	return nil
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

// loginLimit returns the [Limit] for a login, which is first hedged after hedge or [loginInterval],
// whichever is shorter, or after [loginTimeout] if there is only one member. Its context makes a
// member without an etcd leader reject the login instead of hanging.
func (c *Conn) loginLimit(ctx context.Context, deadline time.Time, hedge time.Duration) Limit {
	limit := Limit{Ctx: clientv3.WithRequireLeader(ctx), Deadline: deadline, Interval: min(hedge, loginInterval)}
	if c.Members() == 1 {
		limit.Interval = loginTimeout
	}
	return limit
}

// LogIn sends a login outside any Conn, such as the one in clientv3.New, with retries and hedges.
// ctx must have a deadline.
func LogIn(ctx context.Context, members int, send func(context.Context) (*pb.AuthenticateResponse, error)) (*pb.AuthenticateResponse, error) {
	c := NewConn(clientv3.NewCtxClient(ctx))
	defer c.Close()
	c.Members = func() int { return members }
	deadline, _ := ctx.Deadline()
	limit := c.loginLimit(ctx, deadline.Add(time.Second), loginInterval) // lets ctx expire first
	if members != 1 {
		// Hedge late, but leave the hedge a second if possible. No lease is waiting yet, and the
		// likely cause of a slow login is that many processes have started together, in which case
		// early hedges would make them all time out.
		left := time.Until(deadline)
		limit.Interval = max(left-max(left/4, time.Second), time.Second)
	}
	r := do(limit, c, func(ctx context.Context) (*pb.AuthenticateResponse, error) { return send(unmark(ctx)) })
	return r.Value, r.Err
}
