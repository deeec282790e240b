package protocol

import (
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
)

const (
	// maxRefused is how long a call that lasts outlives refusals. A proxy refuses requests while it
	// loads its routes, and a role may be missing while an operator replaces it.
	maxRefused = time.Minute

	// maxRetry is the longest pause between two attempts while etcd refuses them. An attempt may
	// cost etcd a new token.
	maxRetry = 5 * time.Second
)

// A Retrier decides whether a call that lasts, such as Lead, goes on after an error. Errors that
// heal by themselves never end the call. A refusal ends it at once if etcd has not accepted any of
// its requests before. Otherwise the call ends when etcd has refused its requests for maxRefused.
type Retrier struct {
	client *Client
	key    string    // of the lock, for the log
	begun  bool      // etcd has accepted a request of the call
	since  time.Time // when etcd began to refuse the requests; zero if it accepts them
}

// NewRetrier returns the Retrier of a new call.
func (c *Client) NewRetrier(key string) *Retrier { return &Retrier{client: c, key: key} }

// Accepted notes that etcd accepts the requests of the call.
func (e *Retrier) Accepted() { e.begun, e.since = true, time.Time{} }

// Backoff reports whether the call goes on after an error, and how long it must pause before the
// next attempt.
func (e *Retrier) Backoff(err error) (pause time.Duration, ok bool) {
	if errors.As(err, new(interrupted)) {
		e.Accepted()
	}
	switch {
	case errors.Is(err, holds.ErrClosed), errors.Is(err, etcd.ErrConnClosed):
		return 0, false
	case errors.Is(err, holds.ErrLost), errors.Is(err, rpctypes.ErrNoSpace), // an operator can give etcd space
		errors.Is(err, etcd.ErrTwoClusters) && e.begun, // a TTL after a restore, the client goes on
		etcd.IsRotating(err),
		etcd.Classify(err).Transient:
		return etcd.MaxBackoff, true
	case !e.begun:
		return 0, false
	case e.since.IsZero():
		e.since = time.Now()
		e.client.log.Warn("locker: etcd rejected a long-running call; retrying", "key", e.key, "ends_in", maxRefused, "cause", err)
	}
	refused := time.Since(e.since)
	return min(max(refused, etcd.MaxBackoff), maxRetry), refused < maxRefused
}

// interrupted is a refusal after etcd had accepted an earlier request of the same wait.
type interrupted struct{ error }

func (i interrupted) Unwrap() error { return i.error }
