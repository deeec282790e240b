package protocol

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	// maxRefused is how long a call that lasts outlives refusals. A proxy refuses requests while it
	// loads its routes, and a role may be missing while an operator replaces it.
	maxRejected = time.Minute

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
func (r *Retrier) Accepted() { r.begun, r.since = true, time.Time{} }

// Backoff reports whether the call goes on after an error, and how long it must pause before the
// next attempt.
func (r *Retrier) Backoff(err error) (pause time.Duration, ok bool) {
	if errors.As(err, new(interrupted)) {
		r.Accepted()
	}
	switch {
	case errors.Is(err, holds.ErrClosed), errors.Is(err, etcd.ErrConnClosed):
		return 0, false
	case errors.Is(err, holds.ErrLost), errors.Is(err, rpctypes.ErrNoSpace), // an operator can give etcd space
		errors.Is(err, etcd.ErrTwoClusters) && r.begun, // a TTL after a restore, the client goes on
		etcd.IsRotating(err),
		etcd.Classify(err).Transient:
		return etcd.MaxBackoff, true
	case !r.begun:
		return 0, false
	case r.since.IsZero():
		r.since = time.Now()
		r.client.log.Warn("locker: etcd rejected a long-running call; retrying", "key", r.key, "ends_in", maxRejected, "cause", err)
	}
	rejected := time.Since(r.since)
	return min(max(rejected, etcd.MaxBackoff), maxRetry), rejected < maxRejected
}

// repeat calls attempt until ctx ends, or until an error ends the Retrier.
func (r *Retrier) repeat(ctx context.Context, attempt func() error) error {
	for {
		err := attempt()
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		pause, retry := r.Backoff(err)
		if !retry {
			return err
		}
		syncutil.Sleep(ctx, pause)
	}
}

// interrupted is a refusal after etcd had accepted an earlier request of the same wait.
type interrupted struct{ error }

func (i interrupted) Unwrap() error { return i.error }
