package request

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A cluster restored from a backup neither accepts nor rejects auth tokens issued before the
// restore. An auth token contains the Raft index at which it was issued, and a member waits until
// it has reached that index. The restored cluster restarts from a lower index, so requests with
// such a dead auth token hang for hours.
//
// Requests also hang when etcd is overloaded. A login costs about 80 ms of CPU time, so if every
// client reacted by logging in, etcd would stay overloaded. The client therefore first confirms
// that its auth token is the cause; see [authTokens.isDead].
const (
	// suspectAfter is how long etcd may go without responding to any request before the client
	// suspects its auth token.
	suspectAfter = 2 * time.Second

	// checkTimeout is how long isDead waits for each response. That is enough to get around a bad
	// member.
	checkTimeout = 2 * time.Second

	// maxCheckDelay is the longest period over which a cluster's clients spread their checks.
	maxCheckDelay = 15 * time.Second

	// replaceTimeout limits the login that replaces a dead auth token.
	replaceTimeout = time.Minute
)

// suspect starts a background check of the auth token if etcd hasn't responded for [suspectAfter].
// It is called while a request is overdue, and by [Conn.Settle].
func (t *authTokens) suspect() {
	if t.conn.Etcd.Username != "" && t.conn.SinceResponse() >= suspectAfter && t.checking.CompareAndSwap(false, true) {
		t.conn.tasks.Go(t.check)
	}
}

// check replaces the auth token if it is dead, at most once per TTL. It first sleeps for a random
// time, because all clients of a cluster become suspicious at the same moment.
func (t *authTokens) check() {
	defer t.checking.Store(false)
	ttl := cmp.Or(t.conn.TTL, maxCheckDelay)
	syncutil.Sleep(t.conn.life, rand.N(min(ttl, maxCheckDelay)))
	// During a login, requests hang because they wait for it, which says nothing about the auth
	// token.
	if !t.loggingIn() && t.isDead() {
		t.replace()
		syncutil.Sleep(t.conn.life, ttl)
	}
}

// isDead reports whether etcd responds to requests without the auth token, but not to requests with
// it.
//
// Overload alone can't produce that result, because the request without the auth token is the more
// expensive one. It is an [anonymousLogin], which needs a quorum read, whereas the request with the
// auth token is a read that a member serves locally.
func (t *authTokens) isDead() bool {
	withAuthToken := func(ctx context.Context) (any, error) { return t.conn.KV.Txn(ctx, &pb.TxnRequest{}) }
	withoutAuthToken := func(ctx context.Context) (any, error) {
		on := t.conn.router.acquire()
		defer t.conn.router.release(on)
		return nil, anonymousLogin(ctx, on.auth)
	}
	return !t.responds(withAuthToken) && t.responds(withoutAuthToken) && !t.responds(withAuthToken)
}

// responds reports whether a request gets a response, even a rejection, within [checkTimeout].
func (t *authTokens) responds(send func(context.Context) (any, error)) bool {
	r := do(Limit{Ctx: t.conn.life, Deadline: time.Now().Add(checkTimeout)}, t.conn, send)
	return !errors.Is(r.Err, ErrNoAnswer)
}

// replace makes clientv3 log in again by opening a stream. clientv3 then uses the new auth token
// for all requests, including those that the program sends on the same etcd client.
func (t *authTokens) replace() {
	t.shared.forget(t.shared.known())
	ctx, cancel := context.WithTimeout(t.conn.life, replaceTimeout)
	defer cancel()
	s, err := t.conn.Watches.openNow(ctx, ctx)
	if err != nil {
		t.conn.Failed(err)
		return
	}
	s.Cancel()
}

// anonymousLogin sends a login without a user name, which etcd rejects after a quorum read, without
// checking a password.
func anonymousLogin(ctx context.Context, auth pb.AuthClient) error {
	ctx = unmark(ctx) // ShareAuthToken must not share the response
	_, err := auth.Authenticate(ctx, &pb.AuthenticateRequest{})
	return err
}
