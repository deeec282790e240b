package simulation

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// A job tracks one job's keys in etcd, and its runs.
type job struct {
	name    string
	lock    int64     // the ModRevision of the job's lock; 0 if the lock is free
	stored  time.Time // the last completed tick, as stored in etcd
	failed  int64     // the token of the last failed run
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

// begin records the start of a run. It checks that no other run of the job is in progress with a
// live context, and that the tick is not already complete.
//
// Both checks are suspended for a TTL after an operator deletes a key, because the holder may not
// have noticed. For Schedule, the second is also skipped if the clock skew can reach a whole
// interval.
func (s *jobs) begin(j *job, run *jobRun) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.runs++
	run.began = time.Now()
	s.note("replica %s runs %s for %s", run.by, j.name, clockTime(run.tick))
	for _, other := range j.running {
		if other.ctx.Err() == nil && run.ctx.Err() == nil && time.Since(s.deleted) > s.ttl {
			s.broken("replicas %s and %s ran %s at the same time", other.by, run.by, j.name)
		}
	}
	if !run.tick.After(j.stored) && (j == &s.once || s.apart < s.interval) && time.Since(s.deleted) > s.ttl {
		s.broken("replica %s ran %s for %s, but the last completed tick is %s", run.by, j.name, clockTime(run.tick), clockTime(j.stored))
	}
	j.running = append(j.running, run)
}

func (s *jobs) end(j *job, run *jobRun, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("replica %s has run %s for %s: finished %t, %v", run.by, j.name, clockTime(run.tick), run.finished, err)
	for i, other := range j.running {
		if other == run {
			j.running = append(j.running[:i:i], j.running[i+1:]...)
			break
		}
	}
	if run.finished {
		j.done = append(j.done, run)
	} else {
		j.failed = run.token
	}
}

// committed tracks each job's lock and last completed tick, and checks every write of the tick and
// the record. After a failed run, Schedule rewrites the previous tick unchanged, which is exempt
// from [jobs.checkStored].
func (s *jobs) committed(events []*mvccpb.Event, _ bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, j := range []*job{&s.scheduled, &s.once} {
		for _, e := range events {
			switch key := string(e.Kv.Key); {
			case key == j.name && e.Type == clientv3.EventTypeDelete:
				j.lock = 0
			case key == j.name:
				j.lock = e.Kv.ModRevision
			case key == j.name+"/.once":
				before := j.stored
				j.stored, _ = time.Parse(time.RFC3339Nano, string(e.Kv.Value))
				s.note("etcd: %s is done for %s", j.name, clockTime(j.stored))
				if j.first.IsZero() {
					j.first = j.stored
				}
				if j != &s.scheduled || j.failed != j.lock || !j.stored.Equal(before) {
					s.checkStored(j)
				}
			case key == j.name+"/.once/status":
				s.checkRecord(j, e.Kv)
			}
		}
	}
}

func clockTime(t time.Time) string { return t.UTC().Format("15:04:05.000") }
