package simulation

import "time"

// within starts timing a call for [simulation.checkOnTime], and returns a function to run when the
// call returns. It doesn't need s.mu, and done locks it.
func (s *simulation) within(what string, c *client, limit time.Duration) (done func()) {
	start := time.Now()
	return func() {
		s.calls.Add(1)

		s.mu.Lock()
		defer s.mu.Unlock()
		s.checkOnTime(what, c, time.Since(start), limit)
	}
}

// checkOnTime checks that a call returns within its limit, which is usually its context's deadline
// or the client's timeout, and that Close interrupts it within the client's timeout. Both limits
// are extended by [grace], and apply even during the storm.
func (s *simulation) checkOnTime(what string, c *client, took, limit time.Duration) {
	var sinceClose time.Duration
	if !c.open() {
		sinceClose = time.Since(c.closing)
	}

	late := took > limit+grace
	outlastedClose := min(took, sinceClose) > s.timeout+grace
	if late || outlastedClose {
		s.broken("%s on client %s took %v, including %v after Close", what, c.name, took, sinceClose)
	}
}
