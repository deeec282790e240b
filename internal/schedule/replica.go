package schedule

import (
	"cmp"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

const (
	// The backoff after a failed run doubles from minBackoff to maxBackoff.
	minBackoff = time.Second
	maxBackoff = 10 * time.Minute

	// deployTime is how long a rolling deploy is assumed to take. A replica that changed the
	// schedule rechecks the record that long after it started, because a replica of the previous
	// deployment may have run the job in the meantime.
	deployTime = 15 * time.Minute

	// draws is how many calls with the same argument must agree for a schedule to be considered
	// deterministic.
	draws = 32
)

// A Replica is what one call to Schedule knows about its job. It is immutable: methods that change
// it return a copy.
type Replica struct {
	schedule func(time.Time) time.Time
	random   bool      // the schedule adds random jitter on every call
	started  time.Time // when the call began

	record   keys.Record // as last read; another replica may have changed it since
	revision int64       // the tick key's revision at that read
	seen     time.Time   // when the replica first read the record's tick

	failed  time.Time     // tick of this replica's failed run, until the next read
	backoff time.Duration // after the last failure; 0 if the job is not failing
	retry   time.Time     // when that backoff is over

	review   time.Time // when to compare the recorded next tick with the schedule; zero for never
	outdated bool      // that comparison found the recorded tick missing or different
}

// New returns the Replica for a Schedule call that starts at now. schedule returns the first tick
// after a given time.
func New(schedule func(time.Time) time.Time, now time.Time) Replica {
	r := Replica{schedule: schedule, started: now, review: now}
	for first, i := r.next(now), 1; i < draws && !r.random; i++ {
		r.random = !r.next(now).Equal(first)
	}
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
	if end := now.Add(r.backoff); end.Before(r.retry) {
		r.retry = end
	}
	if end := now.Add(deployTime); end.Before(r.review) {
		r.review = now
	}
	return r
}

// Observe returns the replica's state after reading the record. revision is the tick key's
// revision, and complete reports whether the user has permission for all of the record's keys.
func (r Replica) Observe(now time.Time, record keys.Record, revision int64, complete bool) Replica {
	advanced := !record.Tick.Equal(r.record.Tick)
	switch {
	case advanced && revision == 0: // an operator deleted the key, so rely on memory
		record, advanced, complete = r.record, false, false
	case advanced: // compare values, because a restored cluster may repeat a revision
		r.seen, r.backoff, r.retry = now, 0, time.Time{}
	case revision != r.revision && revision != 0:
		r = r.backOff(now, record)
	}
	// Older clients record no next tick. Once keeps the recorded one, although its run moves the
	// ticks of a schedule that counts from the last run.
	unrecorded := advanced && (record.Next.IsZero() || record.Next.Equal(r.record.Next))
	r.record, r.revision, r.failed = record, revision, time.Time{}

	reviewing := !r.review.IsZero() && !now.Before(r.review)
	r.outdated = complete && (reviewing || r.outdated || unrecorded) && r.expectsOtherTick()
	if reviewing {
		r.review = time.Time{}
		if again := r.started.Add(deployTime); r.outdated && !record.Next.IsZero() && now.Before(again) {
			r.review = again
		}
	}
	return r
}

// backOff doubles the backoff after a run has failed on any replica. The backoff is cut short by
// the tick that follows the failed one.
func (r Replica) backOff(now time.Time, record keys.Record) Replica {
	failed := r.failed
	if failed.IsZero() && record.Attempt.Outcome == keys.Failed && !record.Attempt.Ended.Equal(r.record.Attempt.Ended) {
		failed = record.Attempt.Tick
	}
	r.backoff = min(max(2*r.backoff, minBackoff), maxBackoff)
	r.retry = now.Add(r.backoff)
	if next := r.next(cmp.Or(failed, now)); !next.IsZero() && next.Before(r.retry) {
		r.retry = next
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
	r.failed = d.Tick
	return r, failure.BackOff()
}
