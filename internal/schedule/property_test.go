package schedule

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
)

var seeds = flag.Uint64("seeds", 100, "`number` of random histories")

// TestProperties runs a job through random schedules, deploys, canaries, rollbacks, outages and
// failures, and checks, in order of priority:
//
//   - No due tick of the deployed schedule is lost.
//   - No tick runs again after it has completed.
//   - Every run has a due tick that no earlier run has covered, so a deploy alone runs nothing.
//   - The record accurately reflects successes and failures.
//
// The exceptions are the documented ones; see [world.restart].
func TestProperties(t *testing.T) {
	for seed := range *seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			w := &world{T: t, rand: rand.New(rand.NewPCG(seed, 0)), now: epoch.Add(time.Duration(seed) * 7 * time.Minute)}
			w.deploy(w.randomTimetable())
			w.advance(time.Second)
			for range 30 {
				w.disturb()
			}
			if w.runs == 0 {
				t.Error("the job never ran")
			}
		})
	}
}

// A timetable has a base tick at each multiple of period plus phase, which it delays by up to
// delay.
type timetable struct {
	period, phase, delay time.Duration
	kind                 string // how the delay is chosen: "fixed", "per process" or "per call"
}

func (s timetable) String() string {
	return fmt.Sprintf("every %v at %v, delay %v %s", s.period, s.phase, s.delay, s.kind)
}

func (s timetable) base(t time.Time) time.Time {
	return t.Add(-s.phase).Truncate(s.period).Add(s.period + s.phase)
}

func (w *world) upTo(d time.Duration) time.Duration {
	return time.Duration(w.rand.Int64N(int64(d) + 1))
}

func (w *world) randomTimetable() timetable {
	s := timetable{period: []time.Duration{time.Hour, 3 * time.Hour, 6 * time.Hour, 24 * time.Hour}[w.rand.IntN(4)]}
	s.phase = w.upTo(s.period).Truncate(time.Minute)
	switch w.rand.IntN(8) {
	case 0:
		s.kind, s.delay = "fixed", w.upTo(s.period/2)
	case 1:
		s.kind, s.delay = "per process", s.period/2-time.Second
	case 2:
		s.kind, s.delay = "per call", s.period-time.Second
	case 3:
		s.kind, s.delay = "per call", s.period/4
	}
	return s
}

// disturb applies one random event, and lets some time pass.
func (w *world) disturb() {
	switch s := w.timetable; w.rand.IntN(14) {
	case 0:
		w.deploy(w.randomTimetable())
	case 1, 2:
		w.advance(min(w.upTo(2*s.period), s.base(w.now).Sub(w.now)+w.upTo(s.delay)))
		w.deploy(s) // often between two draws of the jitter
	case 3:
		w.note("outage")
		w.stop(s)
		w.advance(w.upTo(3 * s.period))
		if w.rand.IntN(2) == 0 {
			s = w.randomTimetable()
		}
		w.deploy(s)
	case 4:
		w.outcome = []keys.Outcome{keys.Failed, keys.Failed, keys.Panicked, interrupted}[w.rand.IntN(4)]
		w.note("from now on, runs end as %s", w.outcome)
	case 5, 6:
		w.awaitRun()
		w.deploy(s)
	case 7:
		w.canary()
	case 8: // the next tick comes before anyone has corrected the record
		w.advance(max(0, s.base(w.now).Sub(w.now)-w.upTo(reviewInterval)))
		w.canary()
		w.awaitRun()
		w.deploy(s)
	case 9:
		w.rollOut(w.randomTimetable())
	case 10:
		w.awaitRun()
		w.rollOut(w.randomTimetable())
	case 11:
		w.note("roll back")
		w.rollOut(w.previous)
	default:
		w.outcome, w.healthy = "", w.now
		w.note("from now on, runs succeed")
	}
	w.advance(time.Second + w.upTo(w.timetable.period))
}

// canary runs replicas with another schedule for a while.
func (w *world) canary() {
	s, began := w.randomTimetable(), w.now
	if s == w.timetable {
		return
	}
	w.note("canary %v", s)
	w.start(s)
	w.advance(w.rolloutTime())
	w.note("the canary is rolled back")
	w.retire(s, began)
}

// rollOut changes the schedule, and stops the old replicas some time after the new ones have
// started.
func (w *world) rollOut(s timetable) {
	old, began := w.timetable, w.now
	if s == old || s.period == 0 {
		return
	}
	w.note("roll out %v", s)
	w.start(s)
	w.advance(w.rolloutTime())
	w.note("the rollout is complete")
	w.retire(old, began)
	w.change(s)
}

func (w *world) rolloutTime() time.Duration {
	return time.Second + w.upTo([]time.Duration{5 * time.Minute, 2 * time.Hour}[w.rand.IntN(2)])
}

// deploy replaces all replicas at once.
func (w *world) deploy(s timetable) {
	w.note("deploy %v", s)
	w.stop(w.timetable)
	w.start(s)
	if s != w.timetable {
		w.change(s)
	}
}

// awaitRun advances to the middle of the next run.
func (w *world) awaitRun() {
	for end := w.now.Add(2 * w.timetable.period); w.running == nil && w.now.Before(end); {
		w.advance(runTime / 2)
	}
}
