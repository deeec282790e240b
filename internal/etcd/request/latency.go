package request

import (
	"sync"
	"time"
)

// The bounds of the time before a hedged request.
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
}

// Responded records that etcd has just answered.
func (r *responseTracker) Responded() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastResponse, r.lastErr = time.Now(), nil
}

// Failed records a transient error of etcd.
func (r *responseTracker) Failed(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastErr = err
}

// learn updates the latency after a response. delay is what Delay returned when the request was
// sent, and the response counts for at most four times that. Without this bound, the requests that
// waited out an election would postpone all later hedges beyond their deadlines.
func (r *responseTracker) learn(took, delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	weight := time.Duration(4)
	if r.latency == 0 { // a quarter of the first response would hedge the next request just as it returns
		weight = 2
	}
	r.latency += (min(took, 4*delay) - r.latency) / weight
	if r.fastest == 0 || took < r.fastest {
		r.fastest = took
	}
	r.fastest += (took - r.fastest) / 256 // so that it follows a network that has become slower
}

// SinceResponse returns the time since the last answer.
func (r *responseTracker) SinceResponse() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.lastResponse)
}

// LastErr returns the last transient error of etcd, or nil if etcd has answered since.
func (r *responseTracker) LastErr() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lastErr
}

// Unresponsive reports whether etcd has answered nothing for much longer than an answer usually takes,
// although a caller has waited for one since a moment.
func (r *responseTracker) Unresponsive(since time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastResponse.After(since) {
		since = r.lastResponse
	}
	return time.Since(since) > max(minDelay, 4*max(r.latency, r.fastest)) // after the first answers, latency is still too low
}

// Delay returns how long a request may stay unanswered before the client hedges it: four times the
// usual latency, and at least 25 ms.
func (r *responseTracker) Delay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(minDelay, 4*r.latency)
}

// lateDelay returns the time before a late hedge. The first request gets twice as long, because it
// may have to wait for the connection.
func (r *responseTracker) lateDelay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastResponse.IsZero() {
		return 2 * minLateDelay
	}
	return minLateDelay
}

// Pipeline returns how many commits of etcd fit into the time that a request and its answer take on
// the network. It assumes that a commit takes at least a millisecond.
func (r *responseTracker) Pipeline() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return int(r.fastest / max(time.Millisecond, r.latency-r.fastest))
}
