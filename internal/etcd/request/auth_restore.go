package request

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A cluster that was restored from a backup neither accepts nor refuses the login tokens from
// before. A token contains the Raft index at which etcd issued it, and each member waits until it
// has reached that index. The restored cluster begins again at a lower index, so requests with such
// a dead token stay unanswered for hours.
//
// An overloaded etcd also leaves requests unanswered. A login costs it about 80 ms of processor
// time, so logins of all clients would keep it overloaded. The client therefore makes sure that the
// token is the reason: see isDead.
const (
	// suspectAfter is how long all requests may stay unanswered before the client suspects its
	// token.
	suspectAfter = 2 * time.Second

	// comparisonTime is how long isDead waits for each answer. Do sends an unanswered request to
	// all members in that time.
	comparisonTime = 2 * time.Second

	// maxCheckDelay is the longest time over which the clients of a cluster distribute their
	// checks.
	maxCheckDelay = 15 * time.Second
)

// suspect starts a check of the login token if etcd has not answered for a while. The client calls
// it when a request stays unanswered.
func (t *authTokens) suspect() {
	if t.conn.Etcd.Username != "" && t.conn.SinceResponse() >= suspectAfter && t.checking.CompareAndSwap(false, true) {
		t.conn.tasks.Go(t.check)
	}
}

// check replaces the login token if it is dead, at most once in a TTL. It waits for a random moment
// first, because all clients of a cluster suspect their tokens at the same time.
func (t *authTokens) check() {
	defer t.checking.Store(false)
	ttl := cmp.Or(t.conn.TTL, maxCheckDelay)
	syncutil.Sleep(t.conn.life, rand.N(min(ttl, maxCheckDelay)))
	if t.isDead() {
		t.replace()
		syncutil.Sleep(t.conn.life, ttl)
	}
}

// isDead reports whether etcd answers requests, but none with the login token. The request with the
// token is a read that a member answers alone. The request without one is a login without a name.
// Etcd refuses that after a read from a quorum, and checks no password. So an overloaded etcd does
// not answer the second request faster than the first.
func (t *authTokens) isDead() bool {
	withAuthToken := func(ctx context.Context) (any, error) { return t.conn.KV.Txn(ctx, &pb.TxnRequest{}) }
	withoutAuthToken := func(ctx context.Context) (any, error) {
		return nil, anonymousLogin(ctx, t.conn.Etcd.ActiveConnection())
	}
	return !t.responds(withAuthToken) && t.responds(withoutAuthToken) && !t.responds(withAuthToken)
}

// answers reports whether etcd answers a request, or refuses it.
func (t *authTokens) responds(send func(context.Context) (any, error)) bool {
	r := do(Limit{Ctx: t.conn.life, Deadline: time.Now().Add(comparisonTime)}, t.conn, send)
	return !errors.Is(r.Err, ErrNoAnswer)
}

// replace makes the etcd client log in again. The etcd client does so before it opens a stream, and
// then uses the new token for all requests, including those of the program.
func (t *authTokens) replace() {
	t.shared.forget(t.shared.known())
	ctx, cancel := context.WithTimeout(t.conn.life, loginTimeout)
	defer cancel()
	s, err := t.conn.Watches.openAnother(ctx, ctx, "", 1)
	if err != nil {
		t.conn.Failed(err)
		return
	}
	s.Cancel()
}

// requestWithoutToken sends a login without a name, which etcd refuses after a read from a quorum.
func anonymousLogin(ctx context.Context, member *grpc.ClientConn) error {
	ctx = unmark(ctx) // ShareAuthToken must not share the answer
	_, err := pb.NewAuthClient(member).Authenticate(ctx, &pb.AuthenticateRequest{})
	return err
}
