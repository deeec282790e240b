package request

import (
	"sync"
	"time"
)

// A responseTracker records how quickly and how recently etcd has responded.
type responseTracker struct {
	mu           sync.Mutex    // guards the fields below
	latency      time.Duration // moving average
	fastest      time.Duration // lowest recent latency, which approximates the network round trip
	lastResponse time.Time     // zero until the first response
	lastProbe    time.Time     // when a probe last got a response
	lastLogin    time.Time     // when the most recent login began
	lastErr      error         // most recent transient error; nil if etcd has responded since

	// spread is how much later than the first member the last one responded to [Conn.Verify]. The
	// last member is either farther away, or was just busy at the time. farthest starts at the same
	// value, but decays unless the latency of recent requests confirms the distance.
	spread, farthest time.Duration
	measured         bool // spread and farthest are valid

	tolerated   time.Duration // the patience before any decay; see [responseTracker.tolerate]
	toleratedAt time.Time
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

func (r *responseTracker) sinceProbed() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.lastProbe)
}

// beginLogin records that requests will now have to wait for a login.
func (r *responseTracker) beginLogin() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastLogin = time.Now()
}

// Failed records a transient error for [Conn.LastErr].
func (r *responseTracker) Failed(err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.lastErr = err
}

// learn updates the latency estimates with one response time. delay is what [Conn.Delay] returned
// when the request was sent. For the moving average, the response time is capped at four times that
// value. Without this cap, requests that waited out an election would inflate the average for a
// long time.
func (r *responseTracker) learn(took, delay time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	weight := time.Duration(4)
	// Give the first sample more weight. Delay is four times the average, so with the usual weight
	// of a quarter, Delay would be no longer than that sample.
	if r.latency == 0 {
		weight = 2
	}
	r.latency += (min(took, 4*delay) - r.latency) / weight
	if r.fastest == 0 || took < r.fastest {
		r.fastest = took
	}
	r.fastest += (took - r.fastest) / 256 // drifts upward, in case the network has become slower
	r.farthest = max(r.farthest-r.farthest/32, min(took, r.spread))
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
	return silence > max(minOverdue, 4*max(r.latency, r.fastest))
}

// Delay returns a generous estimate of how long a request takes: four times the usual latency, and
// at least 25 ms.
func (r *responseTracker) Delay() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return max(minOverdue, 4*r.latency)
}

func (r *responseTracker) hasResponded() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return !r.lastResponse.IsZero()
}

// overdue returns how long a request may take before it starts a [comparison]. left is the time
// until the request's deadline.
//
// The result is normally four times the network round trip. It is longer if a member is far away or
// the cluster has recently been slow. It is capped at a quarter of the time until the deadline, but
// is never less than minOverdue or two round trips.
//
// Those two round trips count as at most half of the client's timeout. If etcd has been stalling
// ever since the client started, the estimate is far too high. No request would become overdue
// before it timed out, so the client wouldn't notice that the member of a pinned route has hung.
//
// overdue ignores the moving average. One slow member would inflate the average until the requests
// that reach that member were no longer overdue.
func (c *Conn) overdue(left time.Duration) time.Duration {
	r := &c.responseTracker
	r.mu.Lock()
	defer r.mu.Unlock()
	usual := connectTime
	if !r.lastResponse.IsZero() {
		// A comparison would tolerate a member that is only slightly farther away than the others.
		usual = max(4*r.fastest, min(2*r.farthest, minTolerance))
	}
	roundTrips := 2 * r.fastest
	if c.Timeout > 0 {
		roundTrips = min(roundTrips, c.Timeout/2)
	}
	return max(minOverdue, roundTrips, min(max(usual, r.decayed()), left/4))
}

// tolerate records how long a request or a probe took although no member was at fault. For a while,
// the client then waits twice that long before it suspects a member, so a slow cluster gets few
// probes.
//
// That waiting time is called the patience. It halves every patienceHalfLife. Each call can raise
// it only by a limited factor, so that a single stall, such as a network outage, has little effect.
func (r *responseTracker) tolerate(took time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	before := r.decayed()
	if after := min(2*took, 16*max(before, minOverdue), maxPatience); after >= before {
		r.tolerated, r.toleratedAt = after, time.Now()
	}
}

// patience returns the current patience, after decay; see [responseTracker.tolerate].
func (r *responseTracker) patience() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.decayed()
}

// leeway returns how long to wait at each step of a [comparison], and between two comparisons. The
// argument is how long a probe has just taken. The result is twice that time, but at least the
// patience and at most three times the patience.
//
// The result can therefore reach maxLeeway only in a cluster that has been very slow for a while.
// There, every request is overdue, and probes and new connections would add to the overload.
func (r *responseTracker) leeway(probe time.Duration) time.Duration {
	patience := r.patience()
	return max(patience, min(2*probe, maxLeeway/maxPatience*patience))
}

// decayed is like [responseTracker.patience], but the caller must hold mu.
func (r *responseTracker) decayed() time.Duration {
	if r.tolerated == 0 {
		return 0
	}
	return r.tolerated >> (time.Since(r.toleratedAt) / patienceHalfLife)
}

// measure records how long after the first member another one responded to [Conn.Verify].
func (r *responseTracker) measure(spread time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.spread, r.farthest, r.measured = spread, spread, true
}

// initialSpread returns what [responseTracker.measure] has recorded, which doesn't decay.
func (r *responseTracker) initialSpread() time.Duration {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.spread
}

// distance returns how much longer the farthest member takes than the nearest.
func (r *responseTracker) distance() (farthest time.Duration, known bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.farthest, r.measured
}

// Pipeline estimates how many etcd commits fit into one network round trip, assuming that a commit
// takes at least a millisecond.
func (r *responseTracker) Pipeline() int {
	r.mu.Lock()
	defer r.mu.Unlock()
	return int(r.fastest / max(time.Millisecond, r.latency-r.fastest))
}
