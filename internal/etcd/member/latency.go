package member

import (
	"sync"
	"time"
)

// A responseTracker records how quickly and how recently any member has responded.
type responseTracker struct {
	mu           sync.Mutex    // guards the fields below
	latency      time.Duration // moving average
	minLatency   time.Duration // lowest recent latency, which approximates the network round trip
	lastResponse time.Time     // zero until the first response
	lastProbe    time.Time     // when a probe last got a response
	lastLogin    time.Time     // when the most recent login began
	lastErr      error         // most recent transient error; nil if etcd has responded since
}

// Responded records that etcd has just responded.
func (r *responseTracker) Responded() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastResponse, r.lastErr = time.Now(), nil
}

// probed records that a member has just responded to a probe. That doesn't show that the client's
// own requests are making progress, but it does show that etcd is up.
func (r *responseTracker) probed() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastProbe = time.Now()
}

// BeginLogin records that requests will now have to wait for a login.
func (r *responseTracker) BeginLogin() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastLogin = time.Now()
}

// Failed records a transient error for [Set.LastErr].
func (r *responseTracker) Failed(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastErr = err
}

// Learn updates the latency estimates with one response time. delay is what [Set.Delay] returned
// when the request was sent. For the moving average, the response time is capped at four times that
// value. Without this cap, requests that waited out an election would inflate the average for a
// long time.
func (r *responseTracker) Learn(took, delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	weight := time.Duration(4)
	// Give the first sample more weight. Delay is four times the average, so with the usual weight
	// of a quarter, Delay would be no longer than that sample.
	if r.latency == 0 {
		weight = 2
	}
	r.latency += (min(took, 4*delay) - r.latency) / weight
	if r.minLatency == 0 || took < r.minLatency {
		r.minLatency = took
	}
	r.minLatency += (took - r.minLatency) / 256 // drifts upward, in case the network has become slower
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
// The argument is when the caller began to wait; silence before that time doesn't count.
func (r *responseTracker) Unresponsive(since time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	// After a probe's response, the client sends nothing while it waits for the other members.
	silence := min(time.Since(since), time.Since(r.lastResponse), time.Since(r.lastProbe)-minTolerance)
	// Even a healthy cluster takes a while to check a password.
	silence = min(silence, time.Since(r.lastLogin)-loginTime)
	// The moving average starts out too low, so the lowest recent latency serves as a floor.
	return silence > max(minOverdue, 4*max(r.latency, r.minLatency))
}

// Delay returns a generous estimate of how long a request takes: four times the usual latency, and
// at least 25 ms.
func (r *responseTracker) Delay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(minOverdue, 4*r.latency)
}

// cautiousDelay is like [Set.Delay], but allows for any distance until a request has succeeded.
func (r *responseTracker) cautiousDelay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.lastResponse.IsZero() || r.latency == 0 && !r.lastLogin.IsZero() {
		return unknownLatency
	}
	return max(minOverdue, 4*r.latency)
}

func (r *responseTracker) hasResponded() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.lastResponse.IsZero()
}

// HasHeard reports whether any message or probe has ever had a response.
func (r *responseTracker) HasHeard() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.lastResponse.IsZero() || !r.lastProbe.IsZero()
}

// Pipeline estimates how many etcd commits fit into one network round trip, assuming that a commit
// takes at least a millisecond.
func (r *responseTracker) Pipeline() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return int(r.minLatency / max(time.Millisecond, r.latency-r.minLatency))
}
