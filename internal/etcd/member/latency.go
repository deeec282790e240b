package member

import (
	"sync"
	"time"
)

const (
	// The delay is delayRatio times the usual latency, and at least minDelay.
	delayRatio = 4
	minDelay   = 25 * time.Millisecond

	// A response moves the cluster's average by 1/clusterSmoothing of the difference. The first one
	// counts more, or the delay would be no longer than that sample.
	clusterSmoothing = 4
	firstSmoothing   = 2

	// maxSampleRatio caps a sample, as a multiple of the delay, or requests that waited out an
	// election would inflate the average for a long time.
	maxSampleRatio = 4

	// The lowest latency drifts upward by 1/driftSmoothing of the difference with each response, in
	// case the network has become slower.
	driftSmoothing = 256

	// minCommitTime is the least time that an etcd commit is assumed to take.
	minCommitTime = time.Millisecond
)

// delayFor returns a generous estimate of how long a request takes, given the usual latency.
func delayFor(latency time.Duration) time.Duration { return max(minDelay, delayRatio*latency) }

// A responseTracker records how quickly and how recently any member has responded.
type responseTracker struct {
	mu                sync.Mutex    // guards the fields below
	latency           time.Duration // moving average
	minLatency        time.Duration // lowest recent latency; about one network round trip
	lastResponse      time.Time     // zero until the first response
	lastProbeResponse time.Time     // when a probe last got a response
	lastLoginStart    time.Time     // when the most recent login began
	lastErr           error         // most recent transient error; nil if etcd has responded since

	inProgress int           // requests that have begun and not ended
	silence    time.Duration // the result of [Set.Silence] as of silenceAt
	silenceAt  time.Time
}

// BeginRequest records that the client is waiting for a response, until it calls [Set.EndRequest].
func (r *responseTracker) BeginRequest() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.updateSilenceLocked()
	r.inProgress++
}

// EndRequest records that a request has succeeded, failed or been canceled.
func (r *responseTracker) EndRequest() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.updateSilenceLocked()
	r.inProgress--
}

// Responded records that etcd has just responded.
func (r *responseTracker) Responded() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.lastResponse = time.Now()
	r.lastErr = nil
	r.silence = 0
	r.silenceAt = r.lastResponse
}

// probed records that a member has just responded to a probe. That doesn't show that the client's
// own requests are making progress, but it does show that etcd is up.
func (r *responseTracker) probed() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastProbeResponse = time.Now()
}

// BeginLogin records that requests will now have to wait for a login.
func (r *responseTracker) BeginLogin() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastLoginStart = time.Now()
}

// Failed records a transient error for [Set.LastErr].
func (r *responseTracker) Failed(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastErr = err
}

// RecordLatency updates the latency estimates with one response time. delay is what [Set.Delay]
// returned when the request was sent.
func (r *responseTracker) RecordLatency(took, delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()

	// The cap keeps a request that waited out an election from inflating the average.
	sample := min(took, maxSampleRatio*delay)
	if r.latency == 0 {
		// The first sample weighs more than later ones, so that the delay exceeds it.
		r.latency = sample / firstSmoothing
	} else {
		r.latency += (sample - r.latency) / clusterSmoothing
	}

	if r.minLatency == 0 || took < r.minLatency {
		r.minLatency = took
	} else {
		// Drift upward, in case the network has become slower.
		r.minLatency += (took - r.minLatency) / driftSmoothing
	}
}

// SinceResponse returns the time since etcd last responded.
func (r *responseTracker) SinceResponse() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.lastResponse)
}

// Silence is like [Set.SinceResponse], but grows only while a request is in progress. Messages on
// streams don't count as requests.
func (r *responseTracker) Silence() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.updateSilenceLocked()
	return r.silence
}

// updateSilenceLocked brings r.silence up to date.
func (r *responseTracker) updateSilenceLocked() {
	now := time.Now()
	elapsed := now.Sub(r.silenceAt)
	r.silenceAt = now

	if r.inProgress > 0 {
		r.silence += elapsed
		return
	}

	// An idle client can't see an outage end, so the silence fades. It isn't simply reset, because
	// the client is also idle for a moment between a request that timed out and the next one.
	r.silence = max(0, r.silence-elapsed)
}

// LastErr returns the most recent transient error, or nil if etcd has responded since.
func (r *responseTracker) LastErr() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.lastErr
}

// Unresponsive reports whether [Set.Silence] is much longer than etcd's usual latency.
// The argument is when the caller began to wait; silence before that time doesn't count.
func (r *responseTracker) Unresponsive(since time.Time) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.updateSilenceLocked()
	silence := min(time.Since(since), r.silence)

	// After a probe's response, the client sends nothing while it waits for the other members.
	silence = min(silence, time.Since(r.lastProbeResponse)-minTolerance)

	// Even a healthy cluster takes a while to check a password.
	silence = min(silence, time.Since(r.lastLoginStart)-loginTime)

	// The moving average starts out too low, so the lowest recent latency serves as a floor.
	usual := max(r.latency, r.minLatency)
	return silence > delayFor(usual)
}

// Latency returns how long a request usually takes, or 0 until one has succeeded.
func (r *responseTracker) Latency() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.latency
}

// Delay returns a generous estimate of how long a request takes: four times the usual latency, and
// at least 25 ms.
func (r *responseTracker) Delay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return delayFor(r.latency)
}

// cautiousDelay is like [Set.Delay], but assumes a distant cluster until a request has succeeded.
func (r *responseTracker) cautiousDelay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()

	onlyLoggedIn := r.latency == 0 && !r.lastLoginStart.IsZero() // a login's latency isn't recorded
	if r.lastResponse.IsZero() || onlyLoggedIn {
		return unknownLatency
	}
	return delayFor(r.latency)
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
	return !r.lastResponse.IsZero() || !r.lastProbeResponse.IsZero()
}

// CommitsPerRoundTrip estimates how many etcd commits fit into one network round trip.
func (r *responseTracker) CommitsPerRoundTrip() int {
	r.mu.Lock()
	defer r.mu.Unlock()

	roundTrip := r.minLatency
	commitTime := max(r.latency-roundTrip, minCommitTime)
	return int(roundTrip / commitTime)
}
