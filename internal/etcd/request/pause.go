package request

import (
	"sync"
	"time"
)

const (
	// beat is how often a client notes that its process runs.
	beat = time.Second

	// recovery is how long a client needs after a standstill to get answers from etcd again. It may
	// have to notice that its connection is silent, and to open another one.
	recovery = 3 * time.Second
)

// A standstill is a time in which the process did not run. An operator, a debugger or a CPU limit
// may have frozen it, or the machine was suspended. When the process goes on, all deadlines seem to
// have passed, although etcd had no time to answer.
type standstill struct {
	mu           sync.Mutex  // guards all below
	timer        *time.Timer // calls last; nil after stop
	seen         time.Time   // when the process was last seen running, without Go's monotonic clock, which stops with the machine
	began, ended time.Time   // the last standstill; zero if there was none
}

func (s *standstill) start() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.seen = time.Now().Round(0)
	s.timer = time.AfterFunc(beat, func() { s.last() })
}

func (s *standstill) stop() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.timer.Stop()
	s.timer = nil
}

// last returns the last standstill, which may end at this moment.
func (s *standstill) last() (began, ended time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.timer != nil {
		now := time.Now()
		if now.Sub(s.seen) > 2*beat {
			s.began, s.ended = s.seen, now
		}
		s.seen = now.Round(0)
		s.timer.Reset(beat)
	}
	return s.began, s.ended
}

// RecentPause returns how long the process stood still, if it has gone on so recently that a late
// answer is no sign of a fault. Otherwise it returns 0.
func (c *Conn) RecentPause() time.Duration {
	began, ended := c.standstill.last()
	if time.Since(ended) >= recovery {
		return 0
	}
	return ended.Sub(began)
}

// extension returns how much longer a caller may wait after its deadline because the process stood
// still then. The result is 0 or less if it did not. A standstill that began after the deadline
// does not count, so a process that stands still again and again does not extend a call without
// limit.
func (s *standstill) extension(deadline time.Time) time.Duration {
	began, ended := s.last()
	if began.After(deadline) {
		return 0
	}
	return recovery - time.Since(ended)
}
