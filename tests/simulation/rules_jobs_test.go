package simulation

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxStartDelay is how long after its tick a run may start once the replicas have settled.
const maxStartDelay = time.Second

// deletionMayBeUnnoticed reports whether an operator has deleted any key within the last TTL, so
// that a replica may not know yet that it has lost a lock.
func (s *jobs) deletionMayBeUnnoticed() bool { return time.Since(s.deletedAt) <= s.ttl }

// skewSpansTicks reports whether two replicas' clocks can differ by a whole interval.
func (s *jobs) skewSpansTicks() bool { return s.skew >= s.interval }

// checkRunsAlone checks that a job runs on one replica at a time. A run whose context is done
// doesn't count, because it has been told to stop.
func (s *jobs) checkRunsAlone(j *job, run *jobRun) {
	for _, other := range j.running {
		bothLive := other.ctx.Err() == nil && run.ctx.Err() == nil
		if bothLive && !s.deletionMayBeUnnoticed() {
			s.broken("replicas %s and %s ran %s at the same time", other.by, run.by, j.name)
		}
	}
}

// checkKept checks that a closing client has kept the lock of a callback that has been stopping
// since then, so that no other replica could start, unless it has logged a loss. It locks s.mu.
func (s *jobs) checkKept(replica, key string, token int64, then time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	loggedLoss := !s.lostAt[replica].Before(then)
	mayBeDeleted := then.Sub(s.deletedAt) <= s.ttl
	if s.revisions[key] != token && !loggedLoss && !mayBeDeleted {
		s.broken("replica %s is closing, and let go of %s before its callback had returned", replica, key)
	}
}

// checkNotRepeated checks that a tick doesn't run once it, or a later one, is complete.
func (s *jobs) checkNotRepeated(j *job, run *jobRun) {
	if run.tick.After(j.stored) {
		return
	}

	// A replica trusts a record from the future for only one tick, so that a fast clock can't stop
	// the job; see "Clock skew" in docs/limits.md.
	skewedSchedule := j == &s.scheduled && s.skewSpansTicks()
	if skewedSchedule || s.deletionMayBeUnnoticed() {
		return
	}
	s.broken("replica %s ran %s for %s, but the last completed tick is %s",
		run.by, j.name, clockTime(run.tick), clockTime(j.stored))
}

// checkStored checks that runs are at-least-once: a tick is stored as complete only under the lock
// of a run that finished it. previous is the tick that was stored before.
func (s *jobs) checkStored(j *job, previous time.Time) {
	if j == &s.scheduled { // Schedule also makes two writes that complete no tick
		initialTick := j.stored.Equal(j.first)
		unchangedAfterFailure := j.failed == j.lock && j.stored.Equal(previous)
		if initialTick || unchangedAfterFailure {
			return
		}
	}

	finished := slices.ContainsFunc(j.done, func(run *jobRun) bool {
		return run.tick.Equal(j.stored) && run.token == j.lock
	})
	if !finished {
		s.broken("etcd records %s as done for %s, but no run for that tick finished under the current lock",
			j.name, clockTime(j.stored))
	}
}

// checkRecord checks that the stored outcome of a job's runs is true: it is written under the lock,
// matches the stored tick, and claims only real successes.
func (s *jobs) checkRecord(j *job, status *mvccpb.KeyValue) {
	var record keys.Record
	err := json.Unmarshal(status.Value, &record)
	if err != nil || j.lock == 0 || !record.Tick.Equal(j.stored) {
		s.broken("the record of %s is %s, with lock %d and tick %s", j.name, status.Value, j.lock, clockTime(j.stored))
		return
	}

	claimed := record.Success.Tick
	succeeded := func(run *jobRun) bool { return !run.panicked && run.tick.Equal(claimed) }
	if !claimed.IsZero() && !slices.ContainsFunc(j.done, succeeded) {
		s.broken("the record of %s claims a success for %s", j.name, clockTime(claimed))
	}
}

// checkOnceResult checks that Once returns nil only if the tick is complete, and that it reports
// whether it called the callback. It locks s.mu.
func (s *jobs) checkOnceResult(run *jobRun, ran bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	complete := !s.once.stored.Before(run.tick)
	called := run.ctx != nil
	switch {
	case err == nil && !complete:
		s.broken("Once on replica %s returned %t and no error for %s, but the last completed tick is %s",
			run.by, ran, clockTime(run.tick), clockTime(s.once.stored))
	case ran != called:
		s.broken("Once on replica %s returned %t (callback ran: %t)", run.by, ran, called)
	}
}

// checkRanUntilCanceled checks that Schedule and Share survive outages and lost locks: they return
// only when their context is done or their client is closing. It locks s.mu.
func (s *jobs) checkRanUntilCanceled(ctx context.Context, method, replica string, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()

	closed := s.closing[replica] && errors.Is(err, locker.ErrClosed)
	if ctx.Err() == nil && !closed {
		s.broken("%s on replica %s returned: %v", method, replica, err)
	}
}

// checkQuietSuccess checks that a call succeeds in a quiet seed. It locks s.mu.
func (s *jobs) checkQuietSuccess(method, replica string, err error) {
	if s.quiet && err != nil {
		s.fail("%s on replica %s failed although etcd is responding: %v", method, replica, err)
	}
}

// checkCalm applies the rules for the ticks between from and to, when the replicas had settled. It
// locks s.mu.
func (s *jobs) checkCalm(from, to time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, j := range s.both() {
		s.checkKeptRunning(j, to)
		s.checkOneRunPerTick(j, from, to)
		s.checkPunctual(j, from)
	}
}

// checkKeptRunning checks that a job resumes after the storm, and keeps running until the end.
func (s *jobs) checkKeptRunning(j *job, end time.Time) {
	var lastRun time.Time
	for _, run := range j.done {
		if run.tick.After(lastRun) {
			lastRun = run.tick
		}
	}

	neverStored := j.first.IsZero()
	lastDue := s.next(end.Add(-s.interval))
	if neverStored || lastRun.Before(lastDue) {
		s.broken("%s stopped running: its last run was for %s", j.name, clockTime(lastRun))
	}
}

// checkOneRunPerTick checks that while etcd is responding, every tick has exactly one finished run.
func (s *jobs) checkOneRunPerTick(j *job, from, to time.Time) {
	finished := map[time.Time]int{}
	for _, run := range j.done {
		finished[run.tick]++
	}

	for tick := s.next(from); tick.Before(to); tick = s.next(tick) {
		if finished[tick] == 1 || s.skipped(j, tick) {
			continue
		}
		s.broken("%s at %s had %d successful runs although etcd is responding", j.name, clockTime(tick), finished[tick])
	}
}

// skipped reports whether clock skew explains why a tick has no run: a replica whose clock is
// further ahead took over from another one, saw that several ticks had passed, and ran only the
// latest.
func (s *jobs) skipped(j *job, tick time.Time) bool {
	i := slices.IndexFunc(j.done, func(run *jobRun) bool { return !run.tick.Before(tick) })
	if !s.skewSpansTicks() || i <= 0 {
		return false
	}

	previous, next := j.done[i-1], j.done[i]
	tookOver := next.by != previous.by
	return tookOver && next.tick.After(tick)
}

// checkPunctual checks that while etcd is responding, a run starts within [maxStartDelay] of its
// tick.
func (s *jobs) checkPunctual(j *job, from time.Time) {
	limit := maxStartDelay
	if s.elections {
		limit += electionSlack
	}

	for _, run := range j.done {
		if run.tick.After(from) && run.began.Sub(run.tick) > limit {
			s.broken("%s at %s did not run until %s although etcd is responding",
				j.name, clockTime(run.tick), clockTime(run.began))
		}
	}
}
