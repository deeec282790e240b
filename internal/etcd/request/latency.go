package request

import (
	"time"
)

// The bounds of the time before a hedged request.
const (
	minDelay = 25 * time.Millisecond
	maxDelay = time.Minute

	minLateDelay = 250 * time.Millisecond // see Limit.HedgeLate
)

// Responded records that etcd has just answered.
func (c *Conn) Responded() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.answered, c.failed = time.Now(), nil
}

// Failed records a transient error of etcd.
func (c *Conn) Failed(err error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failed = err
}

// learn updates the latency after a response. delay is what Delay returned when the request was
// sent, and the response counts for at most four times that. Without this bound, the requests that
// waited out an election would postpone all later hedges beyond their deadlines.
func (c *Conn) learn(took, delay time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	weight := time.Duration(4)
	if c.latency == 0 { // a quarter of the first response would hedge the next request just as it returns
		weight = 2
	}
	c.latency += (min(took, 4*delay) - c.latency) / weight
	if c.fastest == 0 || took < c.fastest {
		c.fastest = took
	}
	c.fastest += (took - c.fastest) / 256 // so that it follows a network that has become slower
}

// SinceResponse returns the time since the last answer.
func (c *Conn) SinceResponse() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return time.Since(c.answered)
}

// LastErr returns the last transient error of etcd, or nil if etcd has answered since.
func (c *Conn) LastErr() error {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.failed
}

// Unresponsive reports whether etcd has answered nothing for much longer than an answer usually takes,
// although a caller has waited for one since a moment.
func (c *Conn) Unresponsive(since time.Time) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.answered.After(since) {
		since = c.answered
	}
	return time.Since(since) > max(minDelay, 4*max(c.latency, c.fastest)) // after the first answers, latency is still too low
}

// Delay returns how long a request may stay unanswered before the client hedges it: four times the
// usual latency, and at least 25 ms.
func (c *Conn) Delay() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	return max(minDelay, 4*c.latency)
}

// lateDelay returns the time before a late hedge. The first request gets twice as long, because it
// may have to wait for the connection.
func (c *Conn) lateDelay() time.Duration {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.answered.IsZero() {
		return 2 * minLateDelay
	}
	return minLateDelay
}

// Pipeline returns how many commits of etcd fit into the time that a request and its answer take on
// the network. It assumes that a commit takes at least a millisecond.
func (c *Conn) Pipeline() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return int(c.fastest / max(time.Millisecond, c.latency-c.fastest))
}
