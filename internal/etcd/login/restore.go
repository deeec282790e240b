package login

import (
	"context"
	"math/rand/v2"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A cluster restored from a backup neither accepts nor rejects auth tokens issued before the
// restore. An auth token contains the Raft index at which it was issued, and a member waits until
// it has reached that index. The restored cluster restarts from a lower index, so requests with
// such a dead auth token hang for hours.
//
// Requests also hang when etcd is overloaded, and if every client reacted by logging in, etcd would
// stay overloaded. The client therefore first confirms that its auth token is the cause; see
// [Session.isDead].
const (
	// SuspectAfter is how long etcd may go without responding to any request before the client
	// suspects its auth token.
	SuspectAfter = 2 * time.Second

	// checkTimeout is how long isDead waits for each response. That is enough to get around a bad
	// member.
	checkTimeout = 2 * time.Second

	// maxCheckDelay is the longest period over which a cluster's clients spread their checks.
	maxCheckDelay = 15 * time.Second
)

// Suspect starts a background check of the auth token if etcd hasn't responded for [SuspectAfter].
func (s *Session) Suspect() {
	if s.Known() != nil && s.config.Members.SinceResponse() >= SuspectAfter && s.checking.CompareAndSwap(false, true) {
		s.config.Tasks.Go(s.check)
	}
}

// check replaces the auth token if it is dead, at most once per TTL. It first sleeps for a random
// time, because all clients of a cluster become suspicious at the same moment.
func (s *Session) check() {
	defer s.checking.Store(false)
	life := s.config.Life
	syncutil.Sleep(life, rand.N(min(s.config.TTL, maxCheckDelay)))
	if t := s.Known(); t != nil && s.config.Members.SinceResponse() >= SuspectAfter && s.isDead(t) {
		s.forget(t)
		s.Await(life) // the next request gets the error, if any
		syncutil.Sleep(life, s.config.TTL)
	}
}

// isDead reports whether etcd responds to requests without the auth token, but not to requests with
// it.
//
// Overload alone can't produce that result, because the request without the auth token is the more
// expensive one. It is a login without a user name, which etcd rejects after a quorum read, without
// checking a password. The request with the auth token is a read that a member serves locally.
func (s *Session) isDead(t *Token) bool {
	return !s.respondsWith(t) && s.respondsWithoutToken() && !s.respondsWith(t)
}

// respondsWith reports whether a request with the auth token gets a response, even a rejection,
// within [checkTimeout]. Only the clock can tell: etcd rejects a dead auth token at the request's
// deadline, and that rejection may arrive before the client's own timer fires.
func (s *Session) respondsWith(t *Token) bool {
	limit := retry.Limit{Ctx: s.config.Life, Deadline: time.Now().Add(checkTimeout)}
	retry.Do(limit, &retry.Sender{Members: s.config.Members}, func(ctx context.Context, on *member.Route) (struct{}, error) {
		_, err := on.KV.Txn(ctx, &pb.TxnRequest{}, t.Attach()...)
		return struct{}{}, failure.Error(err)
	})
	return time.Now().Before(limit.Deadline)
}

// respondsWithoutToken is like respondsWith for a login without a user name. It tries every member,
// because probes carry the auth token, and can't show which member is bad if that is dead.
func (s *Session) respondsWithoutToken() bool {
	ctx, cancel := context.WithTimeout(mark(s.config.Life), checkTimeout)
	defer cancel()
	var responded atomic.Bool
	routes := s.config.Members.Routes()
	syncutil.ForEach(routes, len(routes), func(on *member.Route) {
		s.config.Members.Sent()
		_, err := on.Auth.Authenticate(ctx, &pb.AuthenticateRequest{}, grpc.WaitForReady(true))
		if failure.WrongEndpoint(err) {
			return
		}
		if err == nil || ctx.Err() == nil && !failure.Classify(failure.Error(err)).Transient {
			responded.Store(true)
			cancel()
		}
	})
	return responded.Load()
}
