package schedule

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// runTime is how long every run takes.
const runTime = 4 * time.Minute

// settleTime is how long the record can be from a schedule that is no longer deployed. A review
// may have to wait for a run.
const settleTime = reviewInterval + 2*runTime

// maxLateness is how long healthy replicas may take to cover a due tick before it counts as lost.
const maxLateness = maxBackoff + 3*runTime

// shownEvents is how many of the latest events a failure prints.
const shownEvents = 30

var forever = epoch.AddDate(100, 0, 0)

// interrupted is the outcome of a run that loses its lock, which records nothing.
const interrupted keys.Outcome = "interrupted"

// A world is a job, its replicas, and the ticks that they owe.
type world struct {
	*testing.T
	rand *rand.Rand
	log  []string

	now                 time.Time
	store               store
	timetable, previous timetable // the deployed schedule, and the one before it
	replicas            []*process
	running             *run         // nil while the job's lock is free
	outcome             keys.Outcome // the outcome of runs that end now; empty for success

	duties    []duty
	counted   time.Time // ticks up to this time were added to duties
	settled   time.Time // by this time, a replica has corrected what another schedule recorded
	stopped   time.Time // when the last replica stopped
	healthy   time.Time // since when replicas have been up and their runs have succeeded
	completed time.Time // the latest completed tick
	succeeded time.Time // the latest successful tick
	runs      int
}

// A process is a replica and its schedule.
type process struct {
	Replica
	timetable timetable
}

// A run is a call of the job that is in progress.
type run struct {
	Decision
	by    *process
	began time.Time
}

// A duty is a base tick that no run has covered yet.
type duty struct {
	from, due time.Time // it may run at from, and is certainly due at due
	optional  bool      // the schedule changed around that time, so it may be skipped
	of        timetable
}

// start starts one to three replicas.
func (w *world) start(s timetable) {
	w.restart(s)
	for range 1 + w.rand.IntN(3) {
		replica := New(w.newSchedule(s), w.now)
		w.replicas = append(w.replicas, &process{Replica: replica, timetable: s})
	}

	w.healthy = w.now
	if s != w.timetable || w.settled.Equal(forever) {
		w.settled = w.now.Add(settleTime)
	}
}

// newSchedule returns the function that gives one replica its ticks.
func (w *world) newSchedule(s timetable) func(time.Time) time.Time {
	ownDelay := w.upTo(s.delay)
	return func(t time.Time) time.Time {
		switch s.kind {
		case perProcess:
			return s.base(t).Add(ownDelay)
		case perCall:
			return s.base(t).Add(w.upTo(s.delay))
		default:
			return s.base(t).Add(s.delay)
		}
	}
}

// restart adjusts the duties to replicas that are about to start with the schedule s. If the record
// may be from another schedule, they can't tell what happened before they started:
//
//   - They may run the recorded tick, if it has passed or can be mistaken for their own.
//   - They may skip a tick that passed while no replica of their schedule was up, or that is still
//     being delayed.
func (w *world) restart(s timetable) {
	if w.timetable.period == 0 {
		return // the first deploy
	}
	if s == w.timetable && w.now.After(w.settled) {
		return // the record is from this schedule
	}

	record, _ := w.store.read()
	last := s.base(w.now).Add(-s.period)
	passed := !record.Next.After(w.now)
	nearLast := record.Next.Before(last.Add(s.delay + s.period/2 + s.delay))
	mistakable := s.kind == perCall || nearLast
	if passed || mistakable {
		w.allow(record.Next)
	}

	stillDelayed := last.Add(s.delay).After(w.now)
	if stillDelayed {
		w.allow(w.now)
	}

	unattended := w.now
	if len(w.replicas) == 0 && !w.now.After(w.settled) {
		unattended = w.stopped
	}
	w.excuse(func(d duty) bool { return !d.due.Before(unattended) })
}

// excuse makes the matching duties optional.
func (w *world) excuse(matches func(duty) bool) {
	for i, d := range w.duties {
		if matches(d) {
			w.duties[i].optional = true
		}
	}
}

// allow permits one run for a tick of another schedule.
func (w *world) allow(tick time.Time) {
	w.duties = append(w.duties, duty{from: tick, due: tick, optional: true})
}

// deadline returns when the run for d must start. With jitter on every call, a replica may wait for
// another schedule's tick that is up to twice the jitter later.
func (w *world) deadline(d duty) time.Time {
	if d.of.kind != perCall {
		return d.due
	}

	deadline := d.due
	for _, other := range w.duties {
		mistakable := other.of != d.of && other.due.Sub(d.due) <= 2*d.of.delay
		if mistakable && other.due.After(deadline) {
			deadline = other.due
		}
	}
	return deadline
}

// stop stops the replicas of a schedule, which interrupts their run.
func (w *world) stop(s timetable) {
	if w.running != nil && w.running.by.timetable == s {
		w.running = nil
	}

	mixed := slices.ContainsFunc(w.replicas, func(p *process) bool { return p.timetable != s })
	if len(w.replicas) > 0 && !mixed {
		w.stopped = w.now
		if !w.now.After(w.settled) { // no one is left to correct the record
			w.settled = forever
		}
	}
	if mixed {
		w.settled = w.now.Add(settleTime)
	}

	w.replicas = slices.DeleteFunc(w.replicas, func(p *process) bool { return p.timetable == s })
}

// retire stops the replicas of a schedule that has been deployed alongside another since the given
// time. Its ticks since then may be skipped, because it is no longer deployed.
func (w *world) retire(s timetable, since time.Time) {
	w.stop(s)
	w.excuse(func(d duty) bool { return d.of == s && !d.due.Before(since) })
}

// change makes s the deployed schedule.
func (w *world) change(s timetable) {
	w.previous = w.timetable
	w.timetable = s
}

// advance lets the replicas work for a while.
func (w *world) advance(d time.Duration) {
	end := w.now.Add(d)
	for {
		w.addDuties()
		w.checkNoTickIsLost()
		if !w.now.Before(end) {
			return
		}

		w.finishRun()
		wake := end
		for _, i := range w.rand.Perm(len(w.replicas)) {
			next := w.step(w.replicas[i])
			wake = earliest(wake, next)
		}
		if w.running != nil {
			wake = earliest(wake, w.running.began.Add(runTime))
		}
		w.now = wake
	}
}

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }

// addDuties adds the ticks that have passed to the duties.
func (w *world) addDuties() {
	timetables := []timetable{w.timetable}
	for _, p := range w.replicas {
		if !slices.Contains(timetables, p.timetable) {
			timetables = append(timetables, p.timetable)
		}
	}

	since := cmp.Or(w.counted, w.now)
	for _, s := range timetables {
		for tick := s.base(since); !tick.After(w.now); tick = s.base(tick) {
			w.duties = append(w.duties, duty{from: tick, due: tick.Add(s.delay), of: s})
		}
	}
	w.counted = w.now
}

// checkNoTickIsLost checks that healthy replicas cover each required tick in time.
func (w *world) checkNoTickIsLost() {
	if w.outcome != "" || len(w.replicas) == 0 {
		return // no run can succeed
	}
	overdue := w.now.Add(-maxLateness)
	if !w.healthy.Before(overdue) {
		return // the replicas may still be catching up
	}

	for _, d := range w.duties {
		if !d.optional && w.deadline(d).Before(overdue) {
			w.fail("the tick %v was lost", d.from)
		}
	}
}

// step lets a replica act as Schedule does, and returns when it wants to decide again.
func (w *world) step(p *process) time.Time {
	if w.running != nil && w.running.by == p {
		return forever // it is busy with the run
	}

	d := w.store.decide(&p.Replica, w.now)
	if d.Action == Wait {
		return earliest(d.Until, cmp.Or(p.reviewAt, forever))
	}
	if w.running != nil {
		return forever // another replica holds the job's lock
	}

	switch d.Action {
	case BackOff:
		return d.Until
	case Record:
		w.note("%v records %v as next", p.timetable.period, d.Update.Next)
		w.write(p, d.Update)
		p.Replica = p.Recorded(d.Update)
	case Run:
		w.note("%v runs %v", p.timetable.period, d.Tick)
		w.justify(d.Tick)
		w.running = &run{Decision: d, by: p, began: w.now}
	default:
		w.fail("unexpected decision %+v", d)
	}
	return w.now.Add(time.Millisecond)
}

// write stores a replica's update. A replica with another schedule may take the recorded tick for
// its own with different jitter, if it draws jitter on every call or started after its own tick.
func (w *world) write(by *process, u keys.Update) {
	w.store.write(u)

	for _, p := range w.replicas {
		if p.timetable == by.timetable {
			continue
		}
		if p.timetable.kind == perCall || !p.next(u.Tick).After(p.started) {
			w.allow(u.Next)
		}
	}
}

// justify checks that a run for a tick may start now.
func (w *world) justify(tick time.Time) {
	switch {
	case !tick.After(w.completed):
		w.fail("%v runs although %v has completed", tick, w.completed)
	case tick.After(w.now):
		w.fail("%v runs early", tick)
	case !slices.ContainsFunc(w.duties, func(d duty) bool { return !d.from.After(w.now) }):
		w.fail("%v runs although nothing is due", tick)
	}
}

// finishRun ends the current run if its time is up.
func (w *world) finishRun() {
	r := w.running
	if r == nil || w.now.Before(r.began.Add(runTime)) {
		return
	}

	outcome := cmp.Or(w.outcome, keys.Succeeded)
	w.note("the run ends: %s", outcome)
	w.running = nil
	if outcome == interrupted {
		return
	}

	w.runs++
	var update keys.Update
	r.by.Replica, update = r.by.Finish(r.Decision, outcome, r.began, w.now, "v")
	w.write(r.by, update)

	if outcome != keys.Failed {
		w.complete(r)
	}
	if outcome == keys.Succeeded {
		w.succeeded = r.Tick
	}
	w.checkRecord(outcome)
}

// complete removes the duties that a run has covered.
func (w *world) complete(r *run) {
	w.completed = r.Tick
	w.duties = slices.DeleteFunc(w.duties, func(d duty) bool { return !d.from.After(r.Tick) })

	// A run also covers ticks that it may have drawn differently.
	w.excuse(func(d duty) bool { return !d.due.After(r.began) })
}

// checkRecord checks that the record has the latest success, and that it shows the job as failing
// if and only if the last run didn't succeed.
func (w *world) checkRecord(last keys.Outcome) {
	record, _ := w.store.read()
	failing := last != keys.Succeeded
	recordedAsFailing := !record.FailingSince.IsZero()
	if !record.Success.Tick.Equal(w.succeeded) || recordedAsFailing != failing {
		w.fail("the record is %+v", record)
	}
}

func (w *world) note(format string, args ...any) {
	w.log = append(w.log, w.now.Format("01-02 15:04:05.000  ")+fmt.Sprintf(format, args...))
}

func (w *world) fail(format string, args ...any) {
	w.Helper()
	w.note(format, args...)

	first := max(0, len(w.log)-shownEvents)
	w.Fatal("\n" + strings.Join(w.log[first:], "\n"))
}
