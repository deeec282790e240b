package request

import (
	"errors"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Bounds on the delay before a hedge.
const (
	minDelay = 25 * time.Millisecond
	maxDelay = time.Minute

	minLateDelay = 250 * time.Millisecond // see Limit.HedgeLate
)

// A responseTracker records how quickly and how recently etcd has responded. Hedging delays and
// liveness checks are based on it.
type responseTracker struct {
	mu           sync.Mutex    // guards the fields below
	latency      time.Duration // moving average
	fastest      time.Duration // lowest recent latency, which approximates the network round trip
	lastResponse time.Time     // zero until the first response
	lastErr      error         // most recent transient error since lastResponse

	lastDisconnect time.Time // zero until a connection breaks
}

// Responded records that etcd has just responded.
func (r *responseTracker) Responded() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastResponse, r.lastErr = time.Now(), nil
}

// Failed records a transient error for [Conn.LastErr].
func (r *responseTracker) Failed(err error) {
	r.NoteDisconnect(err)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastErr = err
}

// NoteDisconnect records the time if err means that a connection broke or a member stopped.
// [Conn.Failed] calls it too.
func (r *responseTracker) NoteDisconnect(err error) {
	// After Error, only gRPC's own errors still have a status code.
	if err = Error(err); status.Code(err) == codes.Unavailable || errors.Is(err, rpctypes.ErrStopped) {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.lastDisconnect = time.Now()
	}
}

// sinceDisconnect returns the time since a connection last broke.
func (r *responseTracker) sinceDisconnect() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.lastDisconnect)
}

// learn updates the latency estimates with a response time. delay is what [Conn.Delay] returned
// when the request was sent, and the moving average counts the response as at most four times that.
// Without this cap, requests that waited out an election would postpone all later hedges beyond
// their deadlines.
func (r *responseTracker) learn(took, delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	weight := time.Duration(4)
	// With only a quarter of the first sample, the next request would be hedged just as its
	// response arrives.
	if r.latency == 0 {
		weight = 2
	}
	r.latency += (min(took, 4*delay) - r.latency) / weight
	if r.fastest == 0 || took < r.fastest {
		r.fastest = took
	}
	r.fastest += (took - r.fastest) / 256 // drifts upward, in case the network has become slower
}

// SinceResponse returns the time since etcd last responded.
func (r *responseTracker) SinceResponse() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.lastResponse)
}

// LastErr returns the most recent transient error, or nil if etcd has responded since.
func (r *responseTracker) LastErr() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lastErr
}

// Unresponsive reports whether etcd has sent no response for much longer than its usual latency.
// since is when the caller began to wait; earlier time doesn't count.
func (r *responseTracker) Unresponsive(since time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastResponse.After(since) {
		since = r.lastResponse
	}
	// The moving average starts out too low, so fastest serves as a floor.
	return time.Since(since) > max(minDelay, 4*max(r.latency, r.fastest))
}

// Delay returns how long a request may go without a response before it is hedged: four times the
// usual latency, and at least 25 ms.
func (r *responseTracker) Delay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(minDelay, 4*r.latency)
}

// lateDelay returns the hedging delay for a request with [Limit.HedgeLate]. It is doubled until the
// first response, because requests may still be waiting for the connection.
func (r *responseTracker) lateDelay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastResponse.IsZero() {
		return 2 * minLateDelay
	}
	return minLateDelay
}

// Pipeline estimates how many etcd commits fit into one network round trip, assuming that a commit
// takes at least a millisecond.
func (r *responseTracker) Pipeline() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return int(r.fastest / max(time.Millisecond, r.latency-r.fastest))
}
