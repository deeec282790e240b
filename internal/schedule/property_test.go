package schedule

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

var seeds = flag.Uint64("seeds", 100, "`number` of random histories")

// TestProperties runs a job through random schedules, deploys, outages and failures, and checks:
//
//   - No due tick is lost: once the job is healthy, a run has covered every tick that has passed.
//   - No tick runs again after it has completed.
//   - Every run has a due tick that no earlier run has covered, so a deploy alone runs nothing.
//   - The record accurately reflects successes and failures.
func TestProperties(t *testing.T) {
	runs := 0
	for seed := range *seeds {
		w := &world{T: t, seed: seed, rand: rand.New(rand.NewPCG(seed, 0)), now: epoch.Add(time.Duration(seed) * 7 * time.Minute)}
		w.deploy(w.randomTimetable())
		w.advance(time.Second)
		for range 30 {
			w.disturb()
		}
		runs += w.runs
	}
	if runs < 10*int(*seeds) {
		t.Errorf("only %d runs", runs)
	}
}

// A timetable has a base tick at each multiple of period plus phase, which it delays by up to
// delay.
type timetable struct {
	period, phase, delay time.Duration
	kind                 string // how the delay is chosen: "fixed", "per process" or "per call"
}

func (s timetable) base(t time.Time) time.Time {
	return t.Add(-s.phase).Truncate(s.period).Add(s.period + s.phase)
}

// A duty is a base tick that no run has covered yet.
type duty struct {
	from, due time.Time // it may run at from, and is certainly due at due
	optional  bool      // the schedule changed around that time, so it may be skipped
}

// A world is a job, its replicas, and the ticks that they owe.
type world struct {
	*testing.T
	seed uint64
	rand *rand.Rand
	log  []string

	now       time.Time
	store     store
	timetable timetable
	replicas  []Replica
	outcome   keys.Outcome // the outcome of runs that start now

	duties    []duty
	counted   time.Time // the timetable's ticks up to this time were added to duties
	completed time.Time // the latest completed tick
	succeeded time.Time // the latest successful tick
	runs      int
}

func (w *world) upTo(d time.Duration) time.Duration {
	return time.Duration(w.rand.Int64N(int64(d) + 1))
}

func (w *world) randomTimetable() timetable {
	s := timetable{period: []time.Duration{time.Hour, 6 * time.Hour, 24 * time.Hour, 168 * time.Hour}[w.rand.IntN(4)]}
	s.phase = w.upTo(s.period).Truncate(time.Minute)
	switch w.rand.IntN(6) {
	case 0:
		s.kind, s.delay = "fixed", w.upTo(s.period/2)
	case 1:
		s.kind, s.delay = "per process", min(s.period/2, time.Hour)-time.Second
	case 2:
		s.kind, s.delay = "per call", s.period-time.Second
	}
	return s
}

// disturb applies one random event, and lets some time pass.
func (w *world) disturb() {
	switch w.rand.IntN(8) {
	case 0:
		w.deploy(w.randomTimetable())
	case 1, 2, 3:
		w.advance(min(w.upTo(2*w.timetable.period), w.timetable.base(w.now).Sub(w.now)+w.upTo(w.timetable.delay)))
		w.deploy(w.timetable) // often between two draws of the jitter
	case 4:
		w.note("outage")
		w.replicas = nil
		w.advance(w.upTo(3 * w.timetable.period))
		if w.rand.IntN(2) == 0 {
			w.deploy(w.randomTimetable())
		} else {
			w.deploy(w.timetable)
		}
	case 5:
		w.outcome = []keys.Outcome{keys.Failed, keys.Failed, keys.Panicked, interrupted}[w.rand.IntN(4)]
		w.note("from now on, runs end as %s", w.outcome)
	default:
		w.outcome = ""
		w.note("from now on, runs succeed")
		healthy := w.now
		w.advance(maxBackoff + time.Minute)
		for _, d := range w.duties {
			if !d.optional && d.due.Before(healthy) {
				w.fail("the tick %v was lost", d.from)
			}
		}
	}
	w.advance(time.Second + w.upTo(min(w.timetable.period, 24*time.Hour)))
}

// interrupted is the outcome of a run whose replica shuts down, which records nothing.
const interrupted keys.Outcome = "interrupted"

// deploy replaces all replicas.
func (w *world) deploy(s timetable) {
	w.note("deploy %+v", s)
	if old := w.timetable; s != old {
		for i, d := range w.duties {
			w.duties[i].optional = d.optional || !d.due.Before(w.now)
		}
		// The old schedule's next tick may still run if it can be mistaken for jitter.
		if old.period > 0 && (s.kind == "per call" || old.base(w.now).Sub(w.now) < maxShift) {
			w.duties = append(w.duties, duty{old.base(w.now), old.base(w.now).Add(old.delay), true})
		}
		// The same goes for a base tick of the new schedule that is still being delayed.
		if last := s.base(w.now).Add(-s.period); old.period > 0 && last.Add(s.delay).After(w.now) {
			w.duties = append(w.duties, duty{w.now.Add(1), last.Add(s.delay), true})
		}
		w.timetable, w.counted = s, w.now
	}
	w.replicas = nil
	for range 1 + w.rand.IntN(3) {
		own := w.upTo(s.delay)
		w.replicas = append(w.replicas, New(func(t time.Time) time.Time {
			switch s.kind {
			case "per process":
				return s.base(t).Add(own)
			case "per call":
				return s.base(t).Add(w.upTo(s.delay))
			}
			return s.base(t).Add(s.delay)
		}, w.now))
	}
}

// advance lets the replicas work for a while.
func (w *world) advance(d time.Duration) {
	for end := w.now.Add(d); ; {
		for b := w.timetable.base(w.counted); !b.After(w.now); b = w.timetable.base(b) {
			w.duties, w.counted = append(w.duties, duty{from: b, due: b.Add(w.timetable.delay)}), b
		}
		if !w.now.Before(end) {
			return
		}
		wake := end
		for _, i := range w.rand.Perm(len(w.replicas)) {
			if until := w.step(&w.replicas[i]); until.Before(wake) {
				wake = until
			}
		}
		w.now = wake
	}
}

// step lets a replica act as Schedule does, and returns when it wants to decide again.
func (w *world) step(r *Replica) time.Time {
	d := w.store.decide(r, w.now)
	switch d.Action {
	case Wait, BackOff:
		return slices.MinFunc([]time.Time{d.Until, w.now.Add(3 * time.Hour), r.reviewOr(d.Until)}, time.Time.Compare)
	case Record:
		w.note("record %v as next", d.Update.Next)
		w.store.write(d.Update)
		*r = r.Recorded(d.Update)
	case Run:
		if w.outcome == interrupted {
			w.justify(d.Tick)
			return w.now.Add(maxBackoff)
		}
		w.run(r, d)
	default:
		w.fail("unexpected decision %+v", d)
	}
	return w.now.Add(time.Millisecond)
}

func (r Replica) reviewOr(t time.Time) time.Time { return cmp.Or(r.review, t) }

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

func (w *world) run(r *Replica, d Decision) {
	tick, outcome := d.Tick, cmp.Or(w.outcome, keys.Succeeded)
	w.note("run for %v: %s", tick, outcome)
	w.justify(tick)
	w.runs++
	var update keys.Update
	*r, update = r.Finish(d, outcome, w.now, w.now, "v")
	w.store.write(update)
	if outcome != keys.Failed {
		w.completed = tick
		w.duties = slices.DeleteFunc(w.duties, func(d duty) bool { return !d.from.After(tick) || !d.due.After(w.now) })
	}
	if outcome == keys.Succeeded {
		w.succeeded = tick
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
	w.Fatalf("seed %d:\n%s", w.seed, strings.Join(w.log[max(0, len(w.log)-20):], "\n"))
}
