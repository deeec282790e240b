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

// A login shares the result of a request that costs etcd a login, about 80 ms of processor time.
// Etcd spends that time even if the client gives the request up. So one request is under way at a
// time, it goes on if its callers give up, and later callers get its result.
type sharedLogin[T any] struct {
	conn *Conn

	mu      sync.Mutex      // guards all below
	last    *loginResult[T] // nil if the next caller needs another one
	backoff time.Duration   // after the last request if that failed; otherwise 0
}

type loginResult[T any] struct {
	done       chan struct{} // closed when all below is valid
	value      T
	err        error
	receivedAt time.Time // when the answer came
	retryAt    time.Time // when the client may send another request after err
}

const (
	loginInterval   = 3 * time.Second // the longest time until other members get the request too
	loginTimeout    = maxDelay        // until the only member gets it again, which costs it as much as the first time
	loginRound      = 5 * time.Minute // until the client abandons all pending attempts and starts over
	maxLoginBackoff = 8 * time.Second // after a failed request; a wrong password costs etcd as much time as the right one
)

// get returns the last result, or the error of the last request. If there is neither, get sends a
// request, or waits for the one that is under way.
func (l *sharedLogin[T]) get(ctx context.Context, send func(context.Context) (T, error)) (*loginResult[T], error) {
	life := l.conn.life
	l.mu.Lock()
	last := l.last
	if last == nil || syncutil.Closed(last.done) && last.err != nil && !time.Now().Before(last.retryAt) {
		last = &loginResult[T]{done: make(chan struct{})}
		l.last = last
		l.conn.tasks.Go(func() {
			// The values of ctx stay, because interceptors may use them.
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

func (l *sharedLogin[T]) run(ctx context.Context, last *loginResult[T], send func(context.Context) (T, error)) {
	// A lease has to survive a login that goes to an unresponsive member.
	hedge := cmp.Or(l.conn.TTL/4, loginInterval)
	r := Result[T]{Err: ErrNoAnswer}
	for errors.Is(r.Err, ErrNoAnswer) && ctx.Err() == nil { // an error would fail requests that have time left
		r = do(l.conn.loginLimit(ctx, time.Now().Add(loginRound), hedge), l.conn, send)
	}
	last.value, last.err, last.receivedAt = r.Value, r.Err, time.Now()
	l.mu.Lock()
	defer l.mu.Unlock()
	err := rpctypes.Error(r.Err)
	if l.backoff = min(max(MaxBackoff, 2*l.backoff), maxLoginBackoff); err == nil || AuthTokenRejected(err) || errors.Is(err, rpctypes.ErrAuthNotEnabled) {
		l.backoff = 0 // an operator may turn authentication on at any moment
	}
	last.retryAt = time.Now().Add(l.backoff)
	close(last.done)
}

// known returns the last result unless it is an error, or not there yet.
func (l *sharedLogin[T]) known() *loginResult[T] {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.last != nil && syncutil.Closed(l.last.done) && l.last.err == nil {
		return l.last
	}
	return nil
}

// forget makes the next call of get send a request, unless another one has been sent since r. It
// reports whether r was the last result.
func (l *sharedLogin[T]) forget(r *loginResult[T]) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if r == nil || l.last != r {
		return false
	}
	l.last = nil
	return true
}

// loginLimit returns the limit of a login, which is hedged after the given time or loginInterval,
// whichever is shorter. A member without an etcd leader rejects the login instead of hanging.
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
	hedge := max(time.Until(deadline)/4, time.Second)
	limit := c.loginLimit(ctx, deadline.Add(time.Second), hedge) // lets ctx expire first
	r := do(limit, c, func(ctx context.Context) (*pb.AuthenticateResponse, error) { return send(unmark(ctx)) })
	return r.Value, r.Err
}
