package request

import (
	"sync"
	"time"
)

const (
	// beat is how often a client notes that its process runs.
	pauseCheckInterval = time.Second

	// recovery is how long a client needs after a standstill to get answers from etcd again. It may
	// have to notice that its connection is silent, and to open another one.
	pauseRecovery = 3 * time.Second
)

// A standstill is a time in which the process did not run. An operator, a debugger or a CPU limit
// may have frozen it, or the machine was suspended. When the process goes on, all deadlines seem to
// have passed, although etcd had no time to answer.
type pauseDetector struct {
	mu           sync.Mutex  // guards all below
	timer        *time.Timer // calls last; nil after stop
	seen         time.Time   // when the process was last seen running, without Go's monotonic clock, which stops with the machine
	began, ended time.Time   // the last standstill; zero if there was none
}

func (d *pauseDetector) start() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.seen = time.Now().Round(0)
	d.timer = time.AfterFunc(pauseCheckInterval, func() { d.last() })
}

func (d *pauseDetector) stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer.Stop()
	d.timer = nil
}

// last returns the last standstill, which may end at this moment.
func (d *pauseDetector) last() (began, ended time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.timer != nil {
		now := time.Now()
		if now.Sub(d.seen) > 2*pauseCheckInterval {
			d.began, d.ended = d.seen, now
		}
		d.seen = now.Round(0)
		d.timer.Reset(pauseCheckInterval)
	}
	return d.began, d.ended
}

// RecentPause returns how long the process stood still, if it has gone on so recently that a late
// answer is no sign of a fault. Otherwise it returns 0.
func (c *Conn) RecentPause() time.Duration {
	began, ended := c.pauses.last()
	if time.Since(ended) >= pauseRecovery {
		return 0
	}
	return ended.Sub(began)
}

// extension returns how much longer a caller may wait after its deadline because the process stood
// still then. The result is 0 or less if it did not. A standstill that began after the deadline
// does not count, so a process that stands still again and again does not extend a call without
// limit.
func (d *pauseDetector) extension(deadline time.Time) time.Duration {
	began, ended := d.last()
	if began.After(deadline) {
		return 0
	}
	return pauseRecovery - time.Since(ended)
}
