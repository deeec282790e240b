package keys

import (
	"cmp"
	"encoding/json"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A Record is what etcd stores about a job. Its JSON encoding is the value of the [Status] key. A
// time that is unknown or doesn't apply is zero. Only the holder of the job's lock writes a record,
// except that the CLI adds a failure to an unchanged record if it cannot start the job's command.
type Record struct {
	// Tick is the value of the [Tick] key: no tick up to this one is due. It does not imply
	// success, because Schedule also advances it when it first starts and after a panic, and the
	// CLI does after terminating a command's background jobs.
	Tick time.Time `json:"tick,omitzero"`

	Success      Success   `json:"success,omitzero"`
	Attempt      Attempt   `json:"attempt,omitzero"`
	FailingSince time.Time `json:"failing_since,omitzero"` // end of the first failure since Success

	// Next is the first tick after Tick that the schedule expects. It was computed from Tick, or
	// from From if a schedule change has skipped the ticks in between.
	From time.Time `json:"from,omitzero"`
	Next time.Time `json:"next,omitzero"`
}

// A Success is a job's last successful run. Only Tick is known if the client that ran the job wrote
// nothing but the [Tick] key.
type Success struct {
	Tick  time.Time `json:"tick"`
	Ended time.Time `json:"ended,omitzero"`

	Began time.Time `json:"-"` // from the [Run] key
	Value string    `json:"-"` // the lock's value, from the [Run] key
}

// An Attempt is a job's last run that returned or panicked. It has no error text, which could
// contain secrets.
type Attempt struct {
	Tick    time.Time `json:"tick"`
	Ended   time.Time `json:"ended"`
	Outcome Outcome   `json:"outcome"`
}

// An Outcome is how an [Attempt] ended.
type Outcome string

const (
	Succeeded Outcome = "succeeded"
	Failed    Outcome = "failed"
	Panicked  Outcome = "panicked"
)

// Exists reports whether anything is known about the job.
func (r Record) Exists() bool { return !r.Tick.IsZero() || r.Attempt != Attempt{} }

// Origin returns the time after which the job's ticks are due: From if it is set, or else Tick.
func (r Record) Origin() time.Time {
	if r.From.After(r.Tick) {
		return r.From
	}
	return r.Tick
}

// ParseRecord builds a job's record from the keys that [OfJob] names, any of which may be nil. ok
// is false if the tick key exists but does not contain a tick.
//
// Older clients, and users without permission for the other keys, don't write the status, so it is
// trusted only if it names the current tick and doesn't predate the creation of the tick key.
// Without a valid status, the tick is assumed to have succeeded.
func ParseRecord(tick, run, status *mvccpb.KeyValue) (r Record, ok bool) {
	if tick != nil {
		if r.Tick, ok = ParseTick(tick.Value); !ok {
			return Record{}, false
		}
	}
	tick, run, status = OrZero(tick), OrZero(run), OrZero(status)
	began, ended, value := ParseRun(run.Value)
	var stored Record
	switch {
	case json.Unmarshal(status.Value, &stored) == nil && stored.Tick.Equal(r.Tick) && status.ModRevision >= tick.CreateRevision:
		r = stored
	case run.ModRevision == tick.ModRevision: // one transaction wrote both
		r.Success = Success{Tick: r.Tick, Ended: ended}
	default:
		r.Success = Success{Tick: r.Tick}
	}
	if ended.Equal(r.Success.Ended) {
		r.Success.Began, r.Success.Value = began, value
	}
	return r, true
}

// An Update is a modified [Record], along with which keys must be written in addition to the
// status.
type Update struct {
	Record
	writeTick, writeRun bool
}

// Start returns the update for a schedule that starts at now.
func (r Record) Start(now time.Time, next func(time.Time) time.Time) Update {
	// Avoid whole seconds: clients built from commit dba4b9b mistake a whole second that is not in
	// their schedule for a schedule change.
	r.Tick = now.Truncate(time.Second).Add(time.Duration(max(1, now.Nanosecond())))
	r.From, r.Next = time.Time{}, next(r.Tick)
	return Update{Record: r, writeTick: true}
}

// Expect returns the update for a schedule whose first tick after from is next.
func (r Record) Expect(from, next time.Time) Update {
	r.From, r.Next = time.Time{}, next
	if from.After(r.Tick) {
		r.From = from
	}
	return Update{Record: r}
}

// Succeed returns the update for a successful run. next is zero if the schedule is unknown.
func (r Record) Succeed(run Success, next time.Time) Update {
	run.Began, run.Ended = run.Began.Truncate(time.Second), run.Ended.Truncate(time.Second) // as in FormatRun
	r = Record{Tick: run.Tick, Success: run, Attempt: Attempt{run.Tick, run.Ended, Succeeded}, Next: next}
	return Update{Record: r, writeTick: true, writeRun: true}
}

// Fail returns the update for a run that failed or panicked. Its tick remains due.
func (r Record) Fail(a Attempt) Update {
	a.Ended = a.Ended.Truncate(time.Second)
	r.Attempt, r.FailingSince = a, cmp.Or(r.FailingSince, a.Ended)
	return Update{Record: r}
}

// Skip completes the tick of a failed run, so that it is not retried.
func (u Update) Skip(next time.Time) Update {
	u.Tick, u.From, u.Next, u.writeTick = u.Attempt.Tick, time.Time{}, next, true
	return u
}

// BackOff makes the update rewrite the tick key with its current value after a failed run. Schedule
// calls of every version react to that write by backing off.
func (u Update) BackOff() Update {
	u.writeTick = true
	return u
}

// Puts returns the operations that store the update in the first n keys from [OfJob].
func (u Update) Puts(job string, n int) (ops []*pb.RequestOp) {
	if u.writeTick {
		ops = append(ops, Put(Tick(job), FormatTick(u.Tick), 0))
	}
	if u.writeRun && n > 1 {
		ops = append(ops, Put(Run(job), FormatRun(u.Success.Began, u.Success.Ended, u.Success.Value), 0))
	}
	if n > 2 {
		ops = append(ops, Put(Status(job), u.format(), 0))
	}
	return ops
}

// lastTime is the latest time that RFC 3339 can express. A schedule may use a later one for
// "never".
var lastTime = time.Date(9999, 12, 31, 23, 59, 59, 0, time.UTC)

// format returns the value of the [Status] key.
func (r Record) format() string {
	if !r.Next.After(r.Tick) {
		r.From, r.Next = time.Time{}, time.Time{}
	}
	for _, t := range []*time.Time{&r.Tick, &r.Success.Tick, &r.Success.Ended, &r.Attempt.Tick, &r.Attempt.Ended, &r.FailingSince, &r.From, &r.Next} {
		if *t = t.UTC(); t.After(lastTime) {
			*t = lastTime
		} else if t.Before(time.Time{}) {
			*t = time.Time{}
		}
	}
	text, _ := json.Marshal(r) // fails only for a time that is out of range
	return string(text)
}
