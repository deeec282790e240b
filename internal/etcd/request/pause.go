package request

import (
	"runtime"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd/retry"
)

const (
	// pauseCheckInterval is how often the client notes that its process is running.
	pauseCheckInterval = time.Second

	// MaxUndetectedPause is the longest gap between two checks that doesn't count as a pause.
	MaxUndetectedPause = 2 * pauseCheckInterval

	// pauseRecovery is how long the client needs after a pause to get responses from etcd again. It
	// may have to detect an unresponsive connection and open a new one.
	pauseRecovery = 3 * time.Second
)

// A pauseDetector notices when the process was not running, because an operator, a debugger or a
// CPU limit froze it, or because the machine was suspended. When the process resumes, its deadlines
// appear to have passed although etcd had no chance to respond.
type pauseDetector struct {
	mu    sync.Mutex  // guards the fields below
	timer *time.Timer // periodically calls [pauseDetector.check]; nil once stopped

	// lastRunning is when the process was last seen running. It has no monotonic reading, because
	// Go's monotonic clock stops while the machine is suspended.
	lastRunning time.Time

	began, ended time.Time // the most recent pause; zero if there was none

	checked time.Time     // when [pauseDetector.check] last got to its end
	cpuWait time.Duration // how long it had to wait for a CPU on the way
}

func (d *pauseDetector) start() {
	d.mu.Lock()
	defer d.mu.Unlock()

	d.lastRunning = time.Now().Round(0) // strips the monotonic reading
	d.checked = time.Now()
	d.timer = time.AfterFunc(pauseCheckInterval, d.check)
}

// check runs periodically. It notes that the process is running, and measures how long a goroutine
// has to wait for a CPU.
func (d *pauseDetector) check() {
	d.lastPause() // updates d.lastRunning

	d.mu.Lock()
	if d.timer != nil { // not stopped
		d.timer.Reset(pauseCheckInterval)
	}
	d.mu.Unlock()

	// Gosched returns once every other runnable goroutine has had its turn.
	began := time.Now()
	runtime.Gosched()

	d.mu.Lock()
	defer d.mu.Unlock()
	d.checked = time.Now()
	d.cpuWait = time.Since(began)
}

// Starvation returns how long a runnable goroutine has recently had to wait for a CPU. In a process
// with hundreds of busy goroutines, that is seconds, and each message waits several times.
func (c *Conn) Starvation() time.Duration {
	d := &c.pauses
	d.mu.Lock()
	defer d.mu.Unlock()

	// If the next check is late, it may be waiting for a CPU now.
	lateness := time.Since(d.checked) - pauseCheckInterval
	return max(d.cpuWait, lateness)
}

func (d *pauseDetector) stop() {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.timer.Stop()
	d.timer = nil
}

// lastPause records that the process is running now, and returns when the most recent pause began
// and ended. That may be a pause that this call has just detected.
func (d *pauseDetector) lastPause() (began, ended time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()

	if d.timer == nil {
		return d.began, d.ended // the checks have stopped, so a gap no longer means a pause
	}

	now := time.Now()
	if now.Sub(d.lastRunning) > MaxUndetectedPause {
		d.began = d.lastRunning
		d.ended = now
	}
	d.lastRunning = now.Round(0) // strips the monotonic reading, which stops during a suspension
	return d.began, d.ended
}

// RecentPause returns how long the process was paused, if it resumed so recently that a late
// response doesn't indicate a fault. Otherwise it returns 0.
func (c *Conn) RecentPause() time.Duration {
	began, ended := c.pauses.lastPause()
	if time.Since(ended) >= pauseRecovery {
		return 0
	}
	return ended.Sub(began)
}

// Extension returns how much longer a caller may wait now that its deadline has passed. The result
// is positive in two cases:
//
//   - etcd last responded to one of c's requests less than limit.Patience ago.
//   - The process has just resumed from a pause that began before the deadline.
func (c *Conn) Extension(limit retry.Limit) time.Duration {
	patienceLeft := limit.Patience - c.SinceResponse()
	recoveryLeft := c.pauses.extension(limit.Deadline)
	return max(patienceLeft, recoveryLeft)
}

// PauseExtension implements [retry.Pauses].
func (c *Conn) PauseExtension(deadline time.Time) time.Duration { return c.pauses.extension(deadline) }

// extension returns how much longer a caller may wait past its deadline to recover from a pause.
// The result is not positive if there was no recent pause. A pause that began after the deadline
// doesn't count, so that repeated pauses can't extend a call indefinitely.
func (d *pauseDetector) extension(deadline time.Time) time.Duration {
	began, ended := d.lastPause()
	if began.After(deadline) {
		return 0
	}
	return pauseRecovery - time.Since(ended)
}
