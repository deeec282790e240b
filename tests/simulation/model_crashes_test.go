package simulation

import (
	"context"
	"encoding/json"
	"log/slog"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// crashes tracks what the scheduled job's backoff after crashes depends on.
type crashes struct {
	record   keys.Record // as stored in etcd
	failures int         // writes of a failure since a tick was last completed
	terms    []*term     // oldest first
	freedAt  time.Time   // when a run last returned, or a term ended in which something happened
	backoffs int         // runs that had to wait for a backoff
}

// A term is one acquisition of the scheduled job's lock, as etcd has committed it.
type term struct {
	by     string
	token  int64
	before keys.Record // the record when the term began

	writes     int  // of the status
	warnings   int  // about unfinished runs
	ran        bool // the callback was called
	lost       bool // an operator has deleted the lock
	uncounted  bool // the request that counts the run was rejected
	toldOfLoss bool // the replica has received a response that shows that the lock is gone
}

// lastTerm returns the latest term that matches, or nil.
func (c *crashes) lastTerm(matches func(*term) bool) *term {
	for _, term := range slices.Backward(c.terms) {
		if matches(term) {
			return term
		}
	}
	return nil
}

func (c *crashes) termOf(token int64) *term {
	return c.lastTerm(func(t *term) bool { return t.token == token })
}

func (c *crashes) termBy(replica string) *term {
	return c.lastTerm(func(t *term) bool { return t.by == replica })
}

// beginTermLocked records that etcd has granted a job's lock.
func (s *jobs) beginTermLocked(j *job, lock *mvccpb.KeyValue) {
	if j != &s.scheduled {
		return
	}

	t := &term{by: string(lock.Value), token: lock.ModRevision, before: s.crashes.record}
	s.crashes.terms = append(s.crashes.terms, t)
}

// endTermLocked records that etcd is deleting a job's lock. A term in which nothing happened
// doesn't excuse a later start.
func (s *jobs) endTermLocked(j *job) {
	if j != &s.scheduled {
		return
	}

	t := s.crashes.termOf(j.lock)
	s.checkRanUncounted(t)
	if t.ran || t.lost || t.writes > 0 {
		s.crashes.freedAt = time.Now()
	}
}

// storeStatusLocked records and checks a write of a job's status.
func (s *jobs) storeStatusLocked(j *job, status *mvccpb.KeyValue) {
	var record keys.Record
	err := json.Unmarshal(status.Value, &record)
	if j != &s.scheduled || j.lock == 0 || err != nil {
		return // checkRecord reports a write that is invalid
	}

	s.note("etcd: %s has %d unfinished runs", j.name, record.Unfinished.Runs)
	t := s.crashes.termOf(j.lock)
	s.checkCount(t, record)

	switch {
	case !record.Tick.Equal(s.crashes.record.Tick):
		s.crashes.failures = 0
	case record.Attempt != t.before.Attempt:
		s.crashes.failures++
	}
	s.crashes.record = record
	t.writes++
}

// beginScheduledLocked records and checks the start of a scheduled run.
func (s *jobs) beginScheduledLocked(run *jobRun) {
	t := s.crashes.termOf(run.token)
	t.ran = true

	s.checkStillHeld(t)
	s.checkWarned(t)
	s.checkBackedOff(t.before, run)
	s.checkNotDelayed(t.before)

	if s.crashBackoffEnd(t.before).After(s.crashes.freedAt.Add(maxRetryDelay)) {
		s.crashes.backoffs++
	}
}

// rejectCount records that the request that counts a replica's run is being rejected.
func (s *jobs) rejectCount(replica string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("etcd rejects the count of replica %s", replica)
	s.crashes.termBy(replica).uncounted = true
}

// toldOfLoss records that a response has told a replica that it no longer holds the lock.
func (s *jobs) toldOfLoss(token int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.crashes.termOf(token).toldOfLoss = true
}

// A warningCounter is a log handler that counts a replica's warnings about unfinished runs.
type warningCounter struct {
	slog.Handler
	jobs    *jobs
	replica string
}

func (warningCounter) Enabled(_ context.Context, level slog.Level) bool {
	return level == slog.LevelWarn
}

func (w warningCounter) Handle(_ context.Context, r slog.Record) error {
	if r.Message == "locker: scheduled run did not finish" {
		w.jobs.mu.Lock()
		defer w.jobs.mu.Unlock()
		w.jobs.crashes.termBy(w.replica).warnings++
	}
	return nil
}
