package simulation

import (
	"encoding/json"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// checkStored checks that a tick is stored only under the lock of a run that finished that tick.
func (s *jobs) checkStored(j *job) {
	if j == &s.scheduled && j.stored.Equal(j.first) { // Schedule stores an initial tick without a run
		return
	}
	for _, run := range j.done {
		if run.tick.Equal(j.stored) && run.token == j.lock {
			return
		}
	}
	s.broken("etcd records %s as done for %s, but no run for that tick finished under the current lock", j.name, clockTime(j.stored))
}

// checkRecord checks that a record is written under the lock, and claims only real successes.
func (s *jobs) checkRecord(j *job, status *mvccpb.KeyValue) {
	var record keys.Record
	switch err := json.Unmarshal(status.Value, &record); {
	case err != nil, j.lock == 0, !record.Tick.Equal(j.stored):
		s.broken("the record of %s is %s, with lock %d and tick %s", j.name, status.Value, j.lock, clockTime(j.stored))
	case !record.Success.Tick.IsZero() && !slices.ContainsFunc(j.done, func(run *jobRun) bool { return !run.panicked && run.tick.Equal(record.Success.Tick) }):
		s.broken("the record of %s claims a success for %s", j.name, clockTime(record.Success.Tick))
	}
}

// check checks that both jobs kept running until the time to. Every tick between from and to must
// have exactly one finished run, unless it was skipped because of clock skew, and that run must
// have started within 1 s of the tick.
func (s *jobs) check(from, to time.Time) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range []*job{&s.scheduled, &s.once} {
		times := map[time.Time]int{}
		var last time.Time
		for _, run := range j.done {
			if times[run.tick]++; run.tick.After(last) {
				last = run.tick
			}
		}
		if j.first.IsZero() || last.Before(s.next(to.Add(-s.interval))) {
			s.broken("%s stopped running: its last run was for %s", j.name, clockTime(last))
		}
		for tick := s.next(from); tick.Before(to); tick = s.next(tick) {
			if times[tick] != 1 && !s.skipped(j, tick) {
				s.broken("%s at %s had %d successful runs although etcd is responding", j.name, clockTime(tick), times[tick])
			}
		}
		for _, run := range j.done {
			if run.tick.After(from) && run.began.Sub(run.tick) > time.Second {
				s.broken("%s at %s did not run until %s although etcd is responding", j.name, clockTime(run.tick), clockTime(run.began))
			}
		}
	}
}

// skipped reports whether clock skew explains why a tick has no run: a replica whose clock is
// further ahead took over from another one, saw that several ticks had passed, and ran only the
// latest.
func (s *jobs) skipped(j *job, tick time.Time) bool {
	i := slices.IndexFunc(j.done, func(run *jobRun) bool { return !run.tick.Before(tick) })
	return s.apart >= s.interval && i > 0 && j.done[i].tick.After(tick) && j.done[i].by != j.done[i-1].by
}
