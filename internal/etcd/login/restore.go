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
		s.config.Tasks.Go(s.replaceIfDead)
	}
}

// replaceIfDead replaces the auth token if it is dead, at most once per TTL. It first sleeps for a random
// time, because all clients of a cluster become suspicious at the same moment.
func (s *Session) replaceIfDead() {
	defer s.checking.Store(false)
	life := s.config.Life
	syncutil.Sleep(life, rand.N(min(s.config.TTL, maxCheckDelay)))
	if t := s.Known(); t != nil && s.config.Members.SinceResponse() >= SuspectAfter && s.isDead(t) {
		s.discardIfCurrent(t)
		s.Await(life) // the next request gets the error, if any
		syncutil.Sleep(life, s.config.TTL)
	}
}

// Guard returns the context for a request with the given auth token, and a function to call when
// that request has returned.
//
// Config.AuthToken may be dead from the start, and [Session.Suspect] is too slow for a constructor,
// which has only one timeout. So until etcd has responded for the first time, Guard checks that
// auth token whenever a request hangs. If it is dead, Guard cancels the request, and the retry logs
// in.
func (s *Session) Guard(ctx context.Context, t *AuthToken) (_ context.Context, done func()) {
	inherited := t != nil && t.receivedAt.IsZero()
	if !inherited || s.config.Members.HasHeard() {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	s.config.Tasks.Go(func() {
		if s.isDeadAtStart(ctx, t) {
			s.discardIfCurrent(t)
			cancel()
		}
	})
	return ctx, cancel
}

// isDeadAtStart is like [Session.isDead] for a client that has just sent its first request, which
// has the given context. That request and the probes take the place of the first one in isDead.
func (s *Session) isDeadAtStart(ctx context.Context, t *AuthToken) bool {
	// These waits leave at least two fifths of the timeout for the login and the retry.
	silence := min(s.config.Timeout*2/5, SuspectAfter)
	lastChance := min(s.config.Timeout/5, checkTimeout)

	// On a path that is merely slow, the first request gets its response during one of the steps.
	stillHangs := func() bool { return ctx.Err() == nil && !s.config.Members.HasHeard() }

	syncutil.Sleep(ctx, silence)
	if !stillHangs() || !s.respondsWithoutAuthToken() {
		return false
	}
	if !stillHangs() || s.respondsWith(t, lastChance) {
		return false
	}
	return stillHangs()
}

// isDead reports whether etcd responds to requests without the auth token, but not to requests with
// it.
//
// Overload alone can't produce that result, because the request without the auth token is the more
// expensive one. It is a login without a user name, which etcd rejects after a quorum read, without
// checking a password. The request with the auth token is a read that a member serves locally.
func (s *Session) isDead(t *AuthToken) bool {
	return !s.respondsWith(t, checkTimeout) && s.respondsWithoutAuthToken() && !s.respondsWith(t, checkTimeout)
}

// respondsWith reports whether a request with the auth token gets a response, even a rejection,
// within the timeout. Only the clock can tell: etcd rejects a dead auth token at the request's
// deadline, and that rejection may arrive before the client's own timer fires.
func (s *Session) respondsWith(t *AuthToken, timeout time.Duration) bool {
	limit := retry.Limit{Ctx: s.config.Life, Deadline: time.Now().Add(timeout)}
	retry.Do(limit, &retry.Sender{Members: s.config.Members}, func(ctx context.Context, on *member.Route) (struct{}, error) {
		_, err := on.KV.Txn(ctx, &pb.TxnRequest{}, t.Attach()...)
		return struct{}{}, failure.Error(err)
	})
	return time.Now().Before(limit.Deadline)
}

// respondsWithoutAuthToken is like respondsWith for a login without a user name. It tries every member,
// because probes carry the auth token, and can't show which member is bad if that is dead.
func (s *Session) respondsWithoutAuthToken() bool {
	ctx, cancel := context.WithTimeout(markRetried(s.config.Life), checkTimeout)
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
