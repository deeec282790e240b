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
	outcome             keys.Outcome // the outcome of runs that end now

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
		own := w.upTo(s.delay)
		w.replicas = append(w.replicas, &process{New(func(t time.Time) time.Time {
			switch s.kind {
			case "per process":
				return s.base(t).Add(own)
			case "per call":
				return s.base(t).Add(w.upTo(s.delay))
			}
			return s.base(t).Add(s.delay)
		}, w.now), s})
	}
	w.healthy = w.now
	if s != w.timetable || w.settled.Equal(forever) {
		w.settled = w.now.Add(settleTime)
	}
}

// restart adjusts the duties to replicas that are about to start with the schedule s. If the record
// may be from another schedule, they can't tell what happened before they started:
//
//   - They may run the recorded tick, if it has passed or can be mistaken for their own.
//   - They may skip a tick that passed while no replica of their schedule was up, or that is still
//     being delayed.
func (w *world) restart(s timetable) {
	if w.timetable.period == 0 || s == w.timetable && w.now.After(w.settled) {
		return
	}
	record, _ := w.store.read()
	last := s.base(w.now).Add(-s.period)
	mistakable := s.kind == "per call" || record.Next.Before(last.Add(s.delay+s.period/2+s.delay))
	if !record.Next.After(w.now) || mistakable {
		w.allow(record.Next)
	}
	if last.Add(s.delay).After(w.now) {
		w.allow(w.now)
	}
	unattended := w.now
	if len(w.replicas) == 0 && !w.now.After(w.settled) {
		unattended = w.stopped
	}
	for i, d := range w.duties {
		w.duties[i].optional = d.optional || !d.due.Before(unattended)
	}
}

// allow permits one run for a tick of another schedule.
func (w *world) allow(tick time.Time) {
	w.duties = append(w.duties, duty{from: tick, due: tick, optional: true})
}

// deadline returns when the run for d must start. With jitter on every call, a replica may wait for
// another schedule's tick that is up to twice the jitter later.
func (w *world) deadline(d duty) time.Time {
	deadline := d.due
	for _, other := range w.duties {
		if d.of.kind == "per call" && other.of != d.of && other.due.After(deadline) && other.due.Sub(d.due) <= 2*d.of.delay {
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
	for i, d := range w.duties {
		w.duties[i].optional = d.optional || d.of == s && !d.due.Before(since)
	}
}

// change makes s the deployed schedule.
func (w *world) change(s timetable) {
	w.previous, w.timetable = w.timetable, s
}

// advance lets the replicas work for a while.
func (w *world) advance(d time.Duration) {
	for end := w.now.Add(d); ; {
		w.count()
		if !w.now.Before(end) {
			return
		}
		w.finishRun()
		wake := end
		for _, i := range w.rand.Perm(len(w.replicas)) {
			wake = earliest(wake, w.step(w.replicas[i]))
		}
		if w.running != nil {
			wake = earliest(wake, w.running.began.Add(runTime))
		}
		w.now = wake
	}
}

func earliest(times ...time.Time) time.Time { return slices.MinFunc(times, time.Time.Compare) }

// count adds the ticks that have passed to the duties, and checks that none has been lost.
func (w *world) count() {
	timetables := []timetable{w.timetable}
	for _, p := range w.replicas {
		if !slices.Contains(timetables, p.timetable) {
			timetables = append(timetables, p.timetable)
		}
	}
	for _, s := range timetables {
		for b := s.base(cmp.Or(w.counted, w.now)); !b.After(w.now); b = s.base(b) {
			w.duties = append(w.duties, duty{from: b, due: b.Add(s.delay), of: s})
		}
	}
	w.counted = w.now
	overdue := w.now.Add(-maxBackoff - 3*runTime)
	for _, d := range w.duties {
		if w.outcome == "" && len(w.replicas) > 0 && w.healthy.Before(overdue) && !d.optional && w.deadline(d).Before(overdue) {
			w.fail("the tick %v was lost", d.from)
		}
	}
}

// step lets a replica act as Schedule does, and returns when it wants to decide again.
func (w *world) step(p *process) time.Time {
	if w.running != nil && w.running.by == p {
		return forever
	}
	switch d := w.store.decide(&p.Replica, w.now); {
	case d.Action == Wait:
		return earliest(d.Until, cmp.Or(p.reviewAt, forever))
	case w.running != nil:
		return forever
	case d.Action == BackOff:
		return d.Until
	case d.Action == Record:
		w.note("%v records %v as next", p.timetable.period, d.Update.Next)
		w.write(p, d.Update)
		p.Replica = p.Recorded(d.Update)
	case d.Action == Run:
		w.note("%v runs %v", p.timetable.period, d.Tick)
		w.justify(d.Tick)
		w.running = &run{d, p, w.now}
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
		if p.timetable != by.timetable && (p.timetable.kind == "per call" || !p.next(u.Tick).After(p.started)) {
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
	r, outcome := w.running, cmp.Or(w.outcome, keys.Succeeded)
	if r == nil || w.now.Before(r.began.Add(runTime)) {
		return
	}
	w.note("the run ends: %s", outcome)
	if w.running = nil; outcome == interrupted {
		return
	}
	w.runs++
	var update keys.Update
	r.by.Replica, update = r.by.Finish(r.Decision, outcome, r.began, w.now, "v")
	w.write(r.by, update)
	if outcome != keys.Failed {
		w.completed = r.Tick
		w.duties = slices.DeleteFunc(w.duties, func(d duty) bool { return !d.from.After(r.Tick) })
		for i, d := range w.duties { // a run also covers ticks that it may have drawn differently
			w.duties[i].optional = d.optional || !d.due.After(r.began)
		}
	}
	if outcome == keys.Succeeded {
		w.succeeded = r.Tick
	}
	if record, _ := w.store.read(); !record.Success.Tick.Equal(w.succeeded) || record.FailingSince.IsZero() != (outcome == keys.Succeeded) {
		w.fail("the record is %+v", record)
	}
}

func (w *world) note(format string, args ...any) {
	w.log = append(w.log, w.now.Format("01-02 15:04:05.000  ")+fmt.Sprintf(format, args...))
}

func (w *world) fail(format string, args ...any) {
	w.Helper()
	w.note(format, args...)
	w.Fatal("\n" + strings.Join(w.log[max(0, len(w.log)-30):], "\n"))
}
