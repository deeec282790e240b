package simulation

import "time"

// within starts timing a call, and returns a function to run when the call returns. The call must
// take no longer than most, and must return within the client's timeout after Close. Both limits
// are extended by [grace]. done locks s.mu.
func (s *simulation) within(what string, c *client, most time.Duration) (done func()) {
	start := time.Now()
	return func() {
		s.calls.Add(1)
		s.mu.Lock()
		defer s.mu.Unlock()
		took, closed := time.Since(start), time.Duration(0)
		if !c.closing.IsZero() {
			closed = time.Since(c.closing)
		}
		if took > most+grace || min(took, closed) > timeout+grace {
			s.broken("%s on client %s took %v, including %v after Close", what, c.name, took, closed)
		}
	}
}
