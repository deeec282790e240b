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
	if s.suspectedAuthToken() == nil {
		return
	}

	claimed := s.checking.CompareAndSwap(false, true)
	if claimed {
		s.config.Tasks.Go(s.replaceIfDead)
	}
}

// suspectedAuthToken returns the auth token if there is one and etcd hasn't responded for
// [SuspectAfter]. Otherwise it returns nil.
func (s *Session) suspectedAuthToken() *AuthToken {
	authToken := s.Known()
	if authToken == nil || s.config.Members.SinceResponse() < SuspectAfter {
		return nil
	}
	return authToken
}

// replaceIfDead replaces the auth token if it is dead. The caller must have set s.checking.
func (s *Session) replaceIfDead() {
	defer s.checking.Store(false)
	life := s.config.Life

	// All clients of a cluster become suspicious at the same moment, so spread their checks.
	spread := min(s.config.TTL, maxCheckDelay)
	syncutil.Sleep(life, rand.N(spread))

	authToken := s.suspectedAuthToken()
	if authToken == nil || !s.isDead(authToken) {
		return
	}
	s.discardIfCurrent(authToken)
	s.Await(life) // the next request gets the error, if any

	// Keep s.checking set, so that the auth token is replaced at most once per TTL.
	syncutil.Sleep(life, s.config.TTL)
}

// Guard returns the context for a request with the given auth token, and a function to call when
// that request has returned.
//
// Config.AuthToken may be dead from the start, and [Session.Suspect] is too slow for a constructor,
// which has only one timeout. So until etcd has responded for the first time, Guard checks that
// auth token whenever a request hangs. If it is dead, Guard cancels the request, and the retry logs
// in.
func (s *Session) Guard(ctx context.Context, authToken *AuthToken) (_ context.Context, done func()) {
	inherited := authToken != nil && authToken.receivedAt.IsZero() // it is Config.AuthToken
	if !inherited || s.config.Members.HasHeard() {
		return ctx, func() {}
	}

	ctx, cancel := context.WithCancel(ctx)
	s.config.Tasks.Go(func() {
		if s.isDeadAtStart(ctx, authToken) {
			s.discardIfCurrent(authToken)
			cancel()
		}
	})
	return ctx, cancel
}

// isDeadAtStart reports whether etcd responds only to requests without the auth token. It is for a
// client that has just sent its first request, which has the given context. That request and the
// probes already carry the auth token, so unlike [Session.isDead], it begins by waiting for them.
func (s *Session) isDeadAtStart(ctx context.Context, authToken *AuthToken) bool {
	// These waits leave at least two fifths of the timeout for the login and the retry.
	silence := min(s.config.Timeout*2/5, SuspectAfter)
	lastChance := min(s.config.Timeout/5, checkTimeout)

	// On a path that is merely slow, the first request gets its response during one of the steps.
	stillHangs := func() bool { return ctx.Err() == nil && !s.config.Members.HasHeard() }

	syncutil.Sleep(ctx, silence)
	if !stillHangs() || !s.respondsWithoutAuthToken() {
		return false
	}
	if !stillHangs() || s.respondsWith(authToken, lastChance) {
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
func (s *Session) isDead(authToken *AuthToken) bool {
	if s.respondsWith(authToken, checkTimeout) {
		return false
	}
	if !s.respondsWithoutAuthToken() {
		return false // etcd is down or overloaded
	}

	// Ask again, because an outage may have ended between the first two requests.
	return !s.respondsWith(authToken, checkTimeout)
}

// respondsWith reports whether a request with the auth token gets a response, even a rejection,
// within the timeout.
func (s *Session) respondsWith(authToken *AuthToken, timeout time.Duration) bool {
	limit := retry.Limit{Ctx: s.config.Life, Deadline: time.Now().Add(timeout)}
	sender := &retry.Sender{Members: s.config.Members}
	retry.Do(limit, sender, func(ctx context.Context, route *member.Route) (struct{}, error) {
		_, err := route.KV.Txn(ctx, &pb.TxnRequest{}, authToken.Attach()...)
		return struct{}{}, failure.Error(err)
	})

	// Only the clock can tell: etcd rejects a dead auth token at the request's deadline, and that
	// rejection may arrive before the client's own timer fires.
	return time.Now().Before(limit.Deadline)
}

// respondsWithoutAuthToken reports whether any member responds in time to a login without a user
// name, which needs a quorum but no auth token.
func (s *Session) respondsWithoutAuthToken() bool {
	// markRetried keeps the Retry interceptor from retrying these logins.
	ctx, cancel := context.WithTimeout(markRetried(s.config.Life), checkTimeout)
	defer cancel()

	// Try every member. Probes carry the auth token, so if it is dead, they can't show which member
	// is bad.
	var responded atomic.Bool
	routes := s.config.Members.Routes()
	syncutil.ForEach(routes, len(routes), func(route *member.Route) {
		if s.respondsToEmptyLogin(ctx, route) {
			responded.Store(true)
			cancel() // one response is enough
		}
	})
	return responded.Load()
}

// respondsToEmptyLogin reports whether a member processes a login without a user name.
func (s *Session) respondsToEmptyLogin(ctx context.Context, route *member.Route) bool {
	s.config.Members.CountSent() // for the statistics
	_, err := route.Auth.Authenticate(ctx, &pb.AuthenticateRequest{}, grpc.WaitForReady(true))
	if err == nil {
		return true
	}
	if failure.WrongEndpoint(err) || ctx.Err() != nil {
		return false // the error says nothing about the cluster
	}

	// A working member rejects this login with a permanent error.
	class := failure.Classify(failure.Error(err))
	return !class.Transient
}
