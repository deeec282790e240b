package schedule

import (
	"cmp"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

const (
	// The backoff after a failed run doubles from minBackoff to maxBackoff.
	minBackoff = time.Second
	maxBackoff = 10 * time.Minute

	// reviewInterval is how often a replica compares the recorded next tick with its own. A replica
	// with another schedule, such as a canary, may have recorded that tick and then stopped.
	reviewInterval = 15 * time.Minute

	// jitterSamples is how many calls with the same argument measure a schedule's jitter.
	jitterSamples = 32
)

// A Replica is what one call to Schedule knows about its job. It is immutable: methods that change
// it return a copy.
type Replica struct {
	schedule func(time.Time) time.Time
	spread   time.Duration // range of the jitter that the schedule adds on every call; 0 for none
	started  time.Time     // when the call began

	record   keys.Record // as last read; another replica may have changed it since
	revision int64       // the tick key's revision at that read
	complete bool        // that read included the recorded next tick
	seen     time.Time   // when the replica first read the record's tick

	failedTick time.Time     // tick of this replica's failed run, until the next read
	backoff    time.Duration // after the last failure; 0 if the job is not failing
	retryAt    time.Time     // when that backoff is over

	reviewAt time.Time // when to compare the recorded next tick with the schedule; zero for never
	outdated bool      // that comparison found the recorded tick missing or different
}

// New returns the Replica for a Schedule call that starts at now. schedule returns the first tick
// after a given time.
func New(schedule func(time.Time) time.Time, now time.Time) Replica {
	r := Replica{schedule: schedule, started: now, reviewAt: now}
	ticks := make([]time.Time, jitterSamples)
	for i := range ticks {
		ticks[i] = r.next(now)
	}
	r.spread = slices.MaxFunc(ticks, time.Time.Compare).Sub(slices.MinFunc(ticks, time.Time.Compare))
	return r
}

// next returns the first tick after t, or zero if there is none.
func (r Replica) next(t time.Time) time.Time {
	if next := r.schedule(t.Local()); next.After(t) { // cron uses its argument's time zone
		return next
	}
	return time.Time{}
}

// At adjusts the replica to a wall clock that may have been set back.
func (r Replica) At(now time.Time) Replica {
	for _, t := range []*time.Time{&r.started, &r.seen} {
		if now.Before(*t) {
			*t = now
		}
	}
	if end := now.Add(r.backoff); end.Before(r.retryAt) {
		r.retryAt = end
	}
	if end := now.Add(reviewInterval); end.Before(r.reviewAt) {
		r.reviewAt = now
	}
	return r
}

// Observe returns the replica's state after reading the record. revision is the tick key's
// revision, and complete reports whether the user has permission for all of the record's keys.
func (r Replica) Observe(now time.Time, record keys.Record, revision int64, complete bool) Replica {
	permitted := complete
	advanced := !record.Tick.Equal(r.record.Tick)
	switch {
	case advanced && revision == 0: // an operator deleted the key, so rely on memory
		record, advanced, complete = r.record, false, false
	case advanced: // compare values, because a restored cluster may repeat a revision
		r.seen, r.backoff, r.retryAt = now, 0, time.Time{}
	case revision != r.revision && revision != 0:
		r = r.backOff(now, record)
	}
	// Older clients record no next tick. Once keeps the recorded one, although its run moves the
	// ticks of a schedule that counts from the last run.
	unrecorded := advanced && (record.Next.IsZero() || record.Next.Equal(r.record.Next))
	r.record, r.revision, r.complete, r.failedTick = record, revision, complete, time.Time{}

	// Replicas that disagree overwrite each other's next tick, but only once per review.
	reviewing, disagrees := r.reviewIsDue(now), complete && r.expectsOtherTick()
	r.outdated = disagrees && (reviewing || r.outdated || unrecorded)
	switch {
	case !permitted:
		r.reviewAt = time.Time{}
	case reviewing || !disagrees:
		r.reviewAt = now.Add(reviewInterval)
	}
	return r
}

func (r Replica) reviewIsDue(now time.Time) bool {
	return !r.reviewAt.IsZero() && !now.Before(r.reviewAt)
}

// SkipReview is called after a request has failed. If the request was only part of a periodic
// review, it returns the replica's state without that review, and true. An etcd outage between two
// ticks then doesn't affect the job.
func (r Replica) SkipReview(now time.Time) (_ Replica, skipped bool) {
	later := r
	later.reviewAt, later.outdated = now.Add(reviewInterval), false
	if now.Sub(r.started) < reviewInterval || later.Decide(now).Action != Wait {
		return r, false
	}
	return later, true
}

// backOff doubles the backoff after a run has failed on any replica. The backoff is cut short by
// the tick that follows the failed one.
func (r Replica) backOff(now time.Time, record keys.Record) Replica {
	failed := r.failedTick
	if failed.IsZero() && record.Attempt.Outcome == keys.Failed && !record.Attempt.Ended.Equal(r.record.Attempt.Ended) {
		failed = record.Attempt.Tick
	}
	r.backoff = min(max(2*r.backoff, minBackoff), maxBackoff)
	r.retryAt = now.Add(r.backoff)
	if next := r.next(cmp.Or(failed, now)); !next.IsZero() && next.Before(r.retryAt) {
		r.retryAt = next
	}
	return r
}

// Failing reports whether the replica has read of a failed run since a tick was last completed.
func (r Replica) Failing() bool { return r.backoff > 0 }

// expectsOtherTick reports whether the recorded next tick differs from this replica's.
func (r Replica) expectsOtherTick() bool {
	if _, ahead := r.recordIsAhead(); ahead || r.record.Tick.IsZero() {
		return false
	}
	_, first := r.firstTick()
	return !first.Equal(r.record.Next)
}

// Recorded returns the replica's state after storing the update from a [Record] decision.
func (r Replica) Recorded(u keys.Update) Replica {
	// Skip an update that changes the tick: it starts the schedule, and the next read picks it up.
	if u.Tick.Equal(r.record.Tick) {
		r.record, r.outdated = u.Record, false
	}
	return r
}

// Finish returns the replica's state after acting on a [Run] decision, and the update that records
// the outcome. value is the value of the job's lock.
func (r Replica) Finish(d Decision, outcome keys.Outcome, began, ended time.Time, value string) (Replica, keys.Update) {
	if outcome == keys.Succeeded {
		return r, r.record.Succeed(keys.Success{Tick: d.Tick, Began: began, Ended: ended, Value: value}, d.Next)
	}
	failure := r.record.Fail(keys.Attempt{Tick: d.Tick, Ended: ended, Outcome: outcome})
	if outcome == keys.Panicked { // a retry would crash every replica in turn
		return r, failure.Skip(d.Next)
	}
	r.failedTick = d.Tick
	return r, failure.BackOff()
}
