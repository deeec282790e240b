package simulation

import "time"

const (
	storm   = 15 * time.Second // the duration of a run's first phase
	minCalm = 15 * time.Second // the minimum duration of the second

	// minSettled is how long every run lasts after it has settled, at least. That is longer than
	// most time limits in the rules, including the slack.
	minSettled = 6500 * time.Millisecond
)

// stormy reports whether the storm is still going on. It locks s.mu.
func (s *simulation) stormy() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.calmAt.IsZero()
}

// beginCalm records the end of the storm. It locks s.mu.
func (s *simulation) beginCalm() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.calmAt = time.Now()
	s.note("the storm is over")
}

// settled reports whether the storm ended long enough ago that the clients must have recovered.
func (s *simulation) settled() bool { return s.settledFor() > 0 }

// settledFor returns how long the simulation has been settled. It is zero or negative during the
// storm and the recovery time.
func (s *simulation) settledFor() time.Duration {
	if s.calmAt.IsZero() {
		return 0
	}
	return time.Since(s.calmAt) - s.recoveryTime()
}

// reliable reports whether the simulation has settled and this seed injects no faults that slow
// etcd down in the calm.
func (s *simulation) reliable() bool { return s.settled() && s.slack() == 0 }

// recoveryTime returns how long the effects of the storm may last. That is more than a TTL, because
// a restore brings back the leases of clients that have exited, and a new etcd leader extends them.
func (s *simulation) recoveryTime() time.Duration {
	if s.quiet { // there was no storm
		return 0
	}
	if s.deaf && s.bursts { // a try-lock may have spent most of its timeout behind lost responses
		return s.timeout
	}
	if s.deaf { // these seeds lose responses, but never delay a message
		return time.Second
	}

	d := s.ttl + 3500*time.Millisecond
	if s.gentle { // the calm begins with an outage and an etcd leader election
		d += s.ttl / 2
	}
	if s.restore && s.gentle { // that election extends the restored leases
		d += s.ttl + 2*time.Second
	}
	if s.restore && s.login { // clients take this long to find out that they must log in again
		d += s.ttl + 7*time.Second
	}
	return d
}

// slack returns the extra time that timing rules allow for the faults that continue in the calm.
func (s *simulation) slack() time.Duration {
	if s.elections {
		return electionSlack
	}
	if s.gentle { // etcd has no leader for up to half the TTL
		return s.ttl/2 + time.Second
	}

	var d time.Duration
	if s.lagging { // an idle client takes up to 4 s to notice that its watches are lagging
		d += 4 * time.Second
	}
	if s.busy > 0 { // clients back off before they retry
		d += 3 * grace
	}
	return d
}
