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
			w := &world{
				T:    t,
				rand: rand.New(rand.NewPCG(seed, 0)),
				now:  epoch.Add(time.Duration(seed) * 7 * time.Minute), // varies the time of day
			}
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
	kind                 delayKind // empty if there is no delay
}

// A delayKind is how a timetable chooses its delay.
type delayKind string

const (
	fixedDelay delayKind = "fixed"
	perProcess delayKind = "per process" // drawn when a replica starts
	perCall    delayKind = "per call"    // drawn whenever a replica asks for a tick
)

func (s timetable) String() string {
	return fmt.Sprintf("every %v at %v, delay %v %s", s.period, s.phase, s.delay, s.kind)
}

// base returns the first base tick after t.
func (s timetable) base(t time.Time) time.Time {
	return t.Add(-s.phase).Truncate(s.period).Add(s.period + s.phase)
}

// untilTick returns the time until the next base tick of s.
func (w *world) untilTick(s timetable) time.Duration { return s.base(w.now).Sub(w.now) }

// oneOf returns one of the choices at random.
func oneOf[T any](random *rand.Rand, choices ...T) T { return choices[random.IntN(len(choices))] }

// upTo returns a random duration from 0 to d, inclusive.
func (w *world) upTo(d time.Duration) time.Duration {
	return w.rand.N(d + 1)
}

func (w *world) randomTimetable() timetable {
	s := timetable{period: oneOf(w.rand, time.Hour, 3*time.Hour, 6*time.Hour, 24*time.Hour)}
	s.phase = w.upTo(s.period).Truncate(time.Minute)

	// Half of the timetables have no delay.
	switch w.rand.IntN(8) {
	case 0:
		s.kind = fixedDelay
		s.delay = w.upTo(s.period / 2)
	case 1:
		s.kind = perProcess
		s.delay = s.period/2 - time.Second
	case 2:
		s.kind = perCall
		s.delay = s.period - time.Second
	case 3:
		s.kind = perCall
		s.delay = s.period / 4
	}
	return s
}

// disturb applies one random event, and lets some time pass.
func (w *world) disturb() {
	s := w.timetable
	switch w.rand.IntN(14) {
	case 0:
		w.deploy(w.randomTimetable())
	case 1, 2:
		anyTime := w.upTo(2 * s.period)
		duringDelay := w.untilTick(s) + w.upTo(s.delay)
		w.advance(min(anyTime, duringDelay))
		w.deploy(s) // often between two draws of the jitter
	case 3:
		w.outage()
	case 4:
		w.outcome = oneOf(w.rand, keys.Failed, keys.Failed, keys.Panicked, interrupted)
		w.note("from now on, runs end as %s", w.outcome)
	case 5, 6:
		w.awaitRun()
		w.deploy(s)
	case 7:
		w.canary()
	case 8: // the next tick comes before anyone has corrected the record
		shortlyBefore := w.untilTick(s) - w.upTo(reviewInterval)
		w.advance(max(0, shortlyBefore))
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
		w.outcome = ""
		w.healthy = w.now
		w.note("from now on, runs succeed")
	}

	w.advance(time.Second + w.upTo(w.timetable.period))
}

// outage stops all replicas for a while. Half of the time, they return with another schedule.
func (w *world) outage() {
	s := w.timetable
	w.note("outage")
	w.stop(s)
	w.advance(w.upTo(3 * s.period))

	if w.rand.IntN(2) == 0 {
		s = w.randomTimetable()
	}
	w.deploy(s)
}

// canary runs replicas with another schedule for a while.
func (w *world) canary() {
	s := w.randomTimetable()
	began := w.now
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
	old := w.timetable
	began := w.now
	if s == old || s.period == 0 {
		return // no change, or nothing to roll back to
	}

	w.note("roll out %v", s)
	w.start(s)
	w.advance(w.rolloutTime())

	w.note("the rollout is complete")
	w.retire(old, began)
	w.change(s)
}

// rolloutTime returns how long two schedules are deployed side by side.
func (w *world) rolloutTime() time.Duration {
	longest := oneOf(w.rand, 5*time.Minute, 2*time.Hour)
	return time.Second + w.upTo(longest)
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
	end := w.now.Add(2 * w.timetable.period)
	for w.running == nil && w.now.Before(end) {
		w.advance(runTime / 2)
	}
}
