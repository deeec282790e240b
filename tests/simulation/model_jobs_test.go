package simulation

import (
	"context"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A job tracks one job's keys in etcd, and its runs.
type job struct {
	name    string
	lock    int64     // the ModRevision of the job's lock; 0 if the lock is free
	stored  time.Time // the last completed tick, as stored in etcd
	failed  int64     // the highest token of a failed run
	first   time.Time // the first tick that was stored
	running []*jobRun
	done    []*jobRun // finished runs, including those that panicked
}

// A jobRun is one invocation of a job's callback.
type jobRun struct {
	by       string
	tick     time.Time
	began    time.Time
	ctx      context.Context
	token    int64
	finished bool // the run succeeded or panicked; both complete the tick
	panicked bool
}

func (s *jobs) both() []*job { return []*job{&s.scheduled, &s.once} }

// begin records and checks the start of a run.
func (s *jobs) begin(j *job, run *jobRun) {
	s.mu.Lock()
	defer s.mu.Unlock()

	s.runs++
	run.began = time.Now()
	s.note("replica %s runs %s for %s", run.by, j.name, clockTime(run.tick))

	s.checkRunsAlone(j, run)
	s.checkNotRepeated(j, run)
	if j == &s.scheduled {
		s.beginScheduledLocked(run)
	}
	j.running = append(j.running, run)
}

// end records that a run has returned or panicked.
func (s *jobs) end(j *job, run *jobRun, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("replica %s has run %s for %s: finished %t, %v", run.by, j.name, clockTime(run.tick), run.finished, err)

	if i := slices.Index(j.running, run); i >= 0 {
		j.running = slices.Delete(j.running, i, i+1)
	}
	if j == &s.scheduled {
		s.crashes.freedAt = time.Now() // a run outlasts its lock if an operator deletes that
	}
	if run.finished {
		j.done = append(j.done, run)
	} else {
		j.failed = max(j.failed, run.token) // a run whose lock was deleted may end after the next
	}
}

// committed tracks each job's lock and last completed tick, and checks every write of the tick and
// the record.
func (s *jobs) committed(events []*mvccpb.Event, _ bool) {
	s.net.Committed(events)

	s.mu.Lock()
	defer s.mu.Unlock()

	for _, e := range events {
		s.revisions[string(e.Kv.Key)] = e.Kv.ModRevision
		s.values[string(e.Kv.Key)] = string(e.Kv.Value)
		s.trackCountKeyLocked(e.Kv)
	}

	for _, j := range s.both() {
		for _, e := range events {
			switch key := string(e.Kv.Key); {
			case key == j.name && e.Type == mvccpb.DELETE:
				s.endTermLocked(j)
				j.lock = 0
			case key == j.name:
				j.lock = e.Kv.ModRevision
				s.beginTermLocked(j, e.Kv)
			case key == j.name+"/.once":
				s.storeTickLocked(j, e.Kv)
			case key == j.name+"/.once/status":
				s.checkRecord(j, e.Kv)
				s.storeStatusLocked(j, e.Kv)
			}
		}
	}
}

// storeTickLocked records and checks a write of the job's last completed tick.
func (s *jobs) storeTickLocked(j *job, kv *mvccpb.KeyValue) {
	previous := j.stored
	j.stored, _ = time.Parse(time.RFC3339Nano, string(kv.Value))
	s.note("etcd: %s is done for %s", j.name, clockTime(j.stored))
	if j.first.IsZero() {
		j.first = j.stored
	}

	s.checkStored(j, previous)
}

func clockTime(t time.Time) string { return t.UTC().Format("15:04:05.000") }
