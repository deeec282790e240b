package simulation

import (
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxRetryDelay is how long a run may take to start once nothing holds it up. A replica polls at
// least every ten seconds, and may have to restart first.
const maxRetryDelay = 10*time.Second + restartDelay + maxStartDelay

// crashBackoffs is the documented time between two starts, by the number of unfinished runs. The
// last value applies to any higher number too.
var crashBackoffs = []time.Duration{
	0, 0, time.Minute, 2 * time.Minute, 4 * time.Minute, 8 * time.Minute, 10 * time.Minute,
}

// crashBackoffEnd returns when the backoff for a record's unfinished runs is over, which is no
// later than the next tick without its jitter. It returns a time in the past if there is none.
func (s *jobs) crashBackoffEnd(record keys.Record) time.Time {
	unfinished := record.Unfinished
	backoff := crashBackoffs[min(unfinished.Runs, len(crashBackoffs)-1)]
	return earliest(unfinished.Began.Add(backoff), s.next(unfinished.Tick))
}

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }
func latest(times ...time.Time) time.Time   { return slices.MaxFunc(times, time.Time.Compare) }

// checkCount checks a write of the status during a term. An outcome resets the count of unfinished
// runs. The count rises by one, and only in the term's first write, so that a late copy of that
// request replaces nothing.
func (s *jobs) checkCount(t *term, record keys.Record) {
	runs := record.Unfinished.Runs
	before := t.before.Unfinished.Runs
	switch {
	case record.Attempt != t.before.Attempt:
		if runs != 0 {
			s.broken("replica %s recorded an outcome, but left %d runs unfinished", t.by, runs)
		}
	case runs > before+1:
		s.broken("replica %s raised the count of unfinished runs from %d to %d", t.by, before, runs)
	case runs > before && t.writes > 0:
		s.broken("the count of replica %s replaced a later write", t.by)
	}
}

// checkStillHeld checks that a run doesn't start once its replica can know that the lock is lost.
func (s *jobs) checkStillHeld(t *term) {
	if t.toldOfLoss {
		s.broken("replica %s started a run after it had lost the lock", t.by)
	}
}

// checkRanUncounted checks at the end of a term that a run started even if it couldn't be counted.
func (s *jobs) checkRanUncounted(t *term) {
	if t.uncounted && !t.ran && time.Now().After(s.settled) {
		s.broken("replica %s skipped a run because its count was rejected", t.by)
	}
}

// checkWarned checks that a replica warns once before a run that follows unfinished ones, and
// before no other run.
func (s *jobs) checkWarned(t *term) {
	if !s.crashing {
		return // the replicas have no logger
	}

	// A warning counts toward the replica's latest term. That isn't t if a duplicate request has
	// recreated the lock after an operator deleted it.
	warnings := 0
	for _, other := range s.crashes.terms {
		if other.by == t.by && other.token >= t.token {
			warnings += other.warnings
		}
	}

	unfinished := t.before.Unfinished.Runs
	if warnings != min(unfinished, 1) {
		s.broken("replica %s warned %d times after %d unfinished runs", t.by, warnings, unfinished)
	}
}

// checkBackedOff checks that a run waits for the backoff, whichever replicas have restarted since.
// before is the record before the run.
func (s *jobs) checkBackedOff(before keys.Record, run *jobRun) {
	if s.skew > 0 {
		return // each replica reads the record's times by its own clock
	}

	if end := s.crashBackoffEnd(before); run.began.Before(end) {
		s.broken("replica %s ran after %d unfinished runs, although the backoff lasts until %s",
			run.by, before.Unfinished.Runs, clockTime(end))
	}
}

// checkNotDelayed checks that a due tick waits for nothing but the lock and a backoff. One
// unfinished run causes no backoff, and none lasts past the next tick. before is the record before
// any run that is starting.
func (s *jobs) checkNotDelayed(before keys.Record) {
	if !s.crashing {
		return // checkPunctual covers the other seeds
	}

	due := latest(s.next(before.Origin()), s.crashBackoffEnd(before))
	if before.Unfinished.Runs == 0 || !due.Before(s.next(before.Unfinished.Tick)) {
		due = due.Add(s.jitter) // the run waits for a tick
	}
	due = latest(due, s.crashes.freedAt, s.settled)

	if failures := s.crashes.failures; failures > 0 {
		// The backoff after failures begins when a replica reads of the last one.
		backoff := time.Second << min(failures, 10)
		due = latest(due, before.Attempt.Ended.Add(maxRetryDelay+backoff))
	}

	if time.Since(due) > maxRetryDelay {
		s.broken("a run of %s was due at %s, after %d unfinished runs",
			s.scheduled.name, clockTime(due), before.Unfinished.Runs)
	}
}

// checkNoTickWaits checks at the end of a crashing seed that the job has recovered, so that no
// number of crashes loses a tick. It locks s.mu.
func (s *jobs) checkNoTickWaits() {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.scheduled.lock != 0 {
		return // a run is in progress, and was checked when it began
	}
	if runs := s.crashes.record.Unfinished.Runs; runs > 0 {
		s.broken("%s still has %d unfinished runs", s.scheduled.name, runs)
	}
	s.checkNotDelayed(s.crashes.record)
}

// checkShutdownNotCounted checks, once Schedule has returned, that a graceful shutdown hasn't
// raised the count of unfinished runs. It locks s.mu.
func (s *jobs) checkShutdownNotCounted(replica string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	t := s.crashes.termBy(replica)
	if t == nil || t.lost || time.Now().Before(s.settled) {
		return // the replica had no run, or may have been unable to write the record
	}

	isLatest := t == s.crashes.terms[len(s.crashes.terms)-1]
	if isLatest && s.crashes.record.Unfinished.Runs > t.before.Unfinished.Runs {
		s.broken("the shutdown of replica %s counts as an unfinished run", replica)
	}
}
