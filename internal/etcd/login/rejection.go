package login

import (
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
)

const (
	// A member that lags slightly doesn't know a new auth token yet, so a Session keeps it for a
	// grace period even if it is rejected. The member that issued it can't be lagging, and gets a
	// shorter one, which only allows for a proxy. That period doubles while each new auth token is
	// rejected in turn.
	minGrace = 50 * time.Millisecond
	maxGrace = time.Second

	// resetGraceAfter is how long an auth token must last to end such a series of rejections.
	resetGraceAfter = 2 * maxGrace

	// A client without a password retries rejected credentials for at least minRejectionPeriod, as
	// long as clientv3 does. It then gives up once etcd has rejected enough requests in a row. An
	// old revision needs many more than an invalid auth token, because it also hits valid
	// credentials.
	minRejectionPeriod = 2500 * time.Millisecond
	maxInvalid         = 10
	maxOldRevisions    = 100
)

// Check converts the error of a request or stream with [failure.Error]. The other arguments are
// its auth token and its route. If etcd has rejected the auth token, Check makes the error
// transient, and usually discards the auth token so that the retry logs in.
func (s *Session) Check(used *AuthToken, route *member.Route, err error) error {
	err = failure.Error(err)
	if used == nil {
		return s.checkWithoutLogin(err)
	}
	if err == nil {
		return nil
	}

	// If authentication has been enabled since the login, etcd takes the user from the client's
	// certificate, and denies whatever that user may not do.
	if used.option == nil && errors.Is(err, rpctypes.ErrPermissionDenied) {
		err = rpctypes.ErrUserEmpty // counts as a rejected auth token, so the retry logs in
	}
	if !failure.AuthTokenRejected(err) {
		return err
	}

	// The retry joins the next login immediately, because a new auth token may be short-lived:
	// every change to users or roles invalidates a JWT.
	err = failure.Retryable(err, used.discarded)

	if used != s.Known() {
		return err // a late rejection of an auth token that is already discarded
	}
	// A login is of no use if the endpoints belong to two clusters.
	if loginHelps := s.config.OnRejected(); loginHelps {
		s.discardAfterGrace(used, route)
	}
	return err
}

// discardAfterGrace discards an auth token that was rejected on the given route, unless it is so
// new that the member may not know it yet; see [minGrace].
func (s *Session) discardAfterGrace(rejected *AuthToken, route *member.Route) {
	s.mu.Lock()
	defer s.mu.Unlock()

	age := time.Since(rejected.receivedAt)
	if s.last != rejected {
		return // another goroutine has discarded it in the meantime
	}

	switch {
	case age >= maxGrace:
		// Every member has had time to learn of it.
		s.discardLocked()
		if age >= resetGraceAfter {
			s.grace = minGrace // this auth token lasted, so any series of rejections is over
		}

	case age >= s.grace && route == rejected.issuer:
		// The issuer can't be lagging. In case it rejects every new auth token, slow down the
		// logins.
		s.discardLocked()
		s.grace = min(2*s.grace, maxGrace)
	}
}

// checkWithoutLogin is [Session.Check] for a client that has no password. It makes those rejections
// transient that clientv3 would retry:
//
//   - A change to any user or role has overtaken the request. That also happens to a user whom etcd
//     knows by a certificate.
//   - An auth token that the program attaches by itself is invalid. The program may replace it.
func (s *Session) checkWithoutLogin(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if err == nil {
		s.rejections = 0
		return nil
	}

	var maxRejections int
	switch {
	case s.config.FixedJWT:
		return err // clientv3 doesn't retry with a configured JWT either
	case errors.Is(err, rpctypes.ErrAuthOldRevision):
		maxRejections = maxOldRevisions // higher, because this also hits valid credentials
	case errors.Is(err, rpctypes.ErrInvalidAuthToken):
		maxRejections = maxInvalid
	default:
		return err
	}

	if s.rejections == 0 {
		s.rejectedSince = time.Now()
	}
	s.rejections++

	// If nobody replaces the auth token, long-running calls must fail instead of retrying forever.
	// The minimum period makes the retries last as long as those of clientv3.
	if s.rejections >= maxRejections && time.Since(s.rejectedSince) >= minRejectionPeriod {
		return err
	}
	return failure.Retryable(err, nil /* no early retry */)
}
