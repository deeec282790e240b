package schedule

import (
	"cmp"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// epoch is midnight on a Monday, where weekly periods begin.
var epoch = time.Date(2026, 1, 5, 0, 0, 0, 0, time.UTC)

const day = 24 * time.Hour

// A store holds the keys of one job, as etcd would.
type store struct {
	kvs      map[string]*mvccpb.KeyValue
	revision int64
	record   *keys.Record // the parsed keys; nil after a change
}

func (s *store) write(u keys.Update) {
	s.revision++
	s.record = nil
	if s.kvs == nil {
		s.kvs = map[string]*mvccpb.KeyValue{}
	}

	for _, op := range u.Puts("job", keys.RecordKeys) {
		put := op.GetRequestPut()
		key := string(put.Key)
		created := cmp.Or(s.kvs[key].GetCreateRevision(), s.revision)
		s.kvs[key] = &mvccpb.KeyValue{Value: put.Value, CreateRevision: created, ModRevision: s.revision}
	}
}

func (s *store) read() (record keys.Record, revision int64) {
	tick := s.kvs[keys.Tick("job")]
	if s.record == nil {
		record, _ = keys.ParseRecord(tick, s.kvs[keys.Run("job")], s.kvs[keys.Status("job")])
		s.record = &record
	}
	return *s.record, tick.GetModRevision()
}

// decide returns a replica's decision. Unless the replica is just waiting, it rereads the record
// first.
func (s *store) decide(r *Replica, now time.Time) Decision {
	*r = r.AdjustToClock(now)
	if d := r.Decide(now); d.Action == Wait {
		return d
	}

	record, revision := s.read()
	*r = r.Observe(now, record, revision, true /* permitted */)
	return r.Decide(now)
}

// serve runs a replica from one time to another, and returns when it ran the job.
func (s *store) serve(r *Replica, from, to time.Duration) (runs []time.Duration) {
	for at := from; at < to; {
		now := epoch.Add(at)
		d := s.decide(r, now)
		switch d.Action {
		case Record:
			s.write(d.Update)
			*r = r.Recorded(d.Update)
		case Run:
			_, update := r.Finish(d, keys.Succeeded, now, now, "v")
			s.write(update)
			runs = append(runs, at)
		default:
			at += time.Minute
		}
	}
	return runs
}

// deploy is like serve, but starts a new replica.
func (s *store) deploy(next func(time.Time) time.Time, from, to time.Duration) []time.Duration {
	r := New(next, epoch.Add(from))
	return s.serve(&r, from, to)
}

// at returns a schedule with ticks at the given offsets into each period.
func at(period time.Duration, offsets ...time.Duration) func(time.Time) time.Time {
	return func(t time.Time) (next time.Time) {
		for _, offset := range offsets {
			tick := timetable{period: period, phase: offset}.base(t)
			if next.IsZero() || tick.Before(next) {
				next = tick
			}
		}
		return next
	}
}

// every returns a schedule like cron's @every, whose ticks are relative to the last one.
func every(d time.Duration) func(time.Time) time.Time {
	return func(t time.Time) time.Time { return t.Truncate(time.Second).Add(d) }
}

// If the clock is set back, the replica reviews the record right away, instead of when the clock
// has caught up with the planned review.
func TestReview_ClockSetBack(t *testing.T) {
	var s store
	r := New(at(day, 9*time.Hour), epoch)
	s.serve(&r, 0, 3*time.Hour)

	now := epoch.Add(3*time.Hour - time.Minute)
	require.Equal(t, Wait, r.AdjustToClock(now).Decide(now).Action)

	now = now.Add(-2 * time.Hour)
	require.Equal(t, Read, r.AdjustToClock(now).Decide(now).Action)
}

// A schedule changes on Wednesday at 16:10. The next run is at the new schedule's next tick, even
// if the service restarts before then, or is down at that time.
func TestScheduleChanges(t *testing.T) {
	const (
		h      = time.Hour
		week   = 7 * day
		change = 2*day + 16*time.Hour + 10*time.Minute
	)
	for name, c := range map[string]struct {
		before, after func(time.Time) time.Time
		first         time.Duration
	}{
		"another hour is added": {at(day, 9*h), at(day, 9*h, 14*h), 3*day + 9*h},
		"later in the day":      {at(day, 9*h), at(day, 14*h), 3*day + 14*h},
		"earlier in the day":    {at(day, 21*h), at(day, 9*h), 3*day + 9*h},
		"later in the week":     {at(week, day+9*h), at(week, 2*day+9*h), week + 2*day + 9*h},
		"before the first run":  {at(week, 5*day), at(week, day), week + day},
		"weekly to daily":       {at(week, 9*h), at(day, 9*h), 3*day + 9*h},
		"daily to weekly":       {at(day, 9*h), at(week, 9*h), week + 9*h},
		"daily to hourly":       {at(day, 0), at(h, 0), change + 50*time.Minute},
		"daily to an interval":  {at(day, h), every(12 * h), change + 12*h},
		"a shorter interval":    {every(day), every(6 * h), change + 6*h},
		"an interval to daily":  {every(day), at(day, 9*h), 3*day + 9*h},
	} {
		t.Run(name, func(t *testing.T) {
			for _, down := range []time.Duration{0, 5 * time.Minute} {
				var s store
				s.deploy(c.before, 0, change)

				require.Empty(t, s.deploy(c.after, change, change+time.Minute))
				require.Empty(t, s.deploy(c.after, change+time.Minute, c.first))

				runs := s.deploy(c.after, c.first+down, c.first+10*time.Minute)
				require.Equal(t, []time.Duration{c.first + down}, runs)
			}
		})
	}
}

// A daily tick at 20:00 moves earlier, and the deploy falls between its new and its old time. That
// looks like a new random offset unless the tick has moved by half a day or more.
func TestTickMovesEarlier(t *testing.T) {
	const h = time.Hour
	for moved, want := range map[time.Duration][]time.Duration{
		18 * h:            {20 * h},
		8*h + time.Minute: {20 * h},
		8 * h:             nil,
	} {
		var s store
		s.deploy(at(day, 20*h), -5*h, 19*h)
		require.Equal(t, want, s.deploy(at(day, moved), 19*h, day), "moved to %v", moved)
	}
}

// Each process delays the daily tick by its own offset, and the service restarts every day while
// the tick is being delayed.
func TestOffsetPerProcess(t *testing.T) {
	var s store
	random := rand.New(rand.NewPCG(1, 0))
	runs := map[time.Duration]int{}

	for d := range time.Duration(30) {
		offset := random.N(11 * time.Hour).Truncate(time.Minute)
		next := func(t time.Time) time.Time { return at(day, 0)(t).Add(offset) }
		for _, run := range s.deploy(next, d*day+5*time.Hour, (d+1)*day+5*time.Hour) {
			runs[run/day]++
		}
	}

	for d := time.Duration(1); d < 30; d++ {
		require.Equal(t, 1, runs[d], "runs on day %d", d)
	}
}

// jittered delays each tick of a schedule by a random time that is drawn on every call.
func jittered(next func(time.Time) time.Time, upTo time.Duration, random *rand.Rand) func(time.Time) time.Time {
	return func(t time.Time) time.Time {
		tick := next(t)
		jitter := random.N(upTo)
		return tick.Add(jitter)
	}
}

// A schedule with jitter gains a tick that comes before the recorded one.
func TestJitterAndAnAddedTick(t *testing.T) {
	const h = time.Hour
	for seed := range uint64(40) {
		for _, upTo := range []time.Duration{10 * time.Minute, 3 * h} {
			var s store
			random := rand.New(rand.NewPCG(seed, 0))
			s.deploy(jittered(at(day, 2*h), upTo, random), 0, 10*h)

			runs := s.deploy(jittered(at(day, 2*h, 14*h), upTo, random), 10*h, day)
			require.Len(t, runs, 1, "seed %d", seed)
			require.InDelta(t, 14*h+upTo/2, runs[0], float64(upTo/2+time.Minute))
		}
	}
}

// A schedule that counts from the current time instead of from its argument differs slightly on
// every call, and its own tick never arrives. The recorded one does.
func TestScheduleThatIgnoresItsArgument(t *testing.T) {
	var s store
	clock := epoch
	inAnHour := func(time.Time) time.Time {
		clock = clock.Add(1)
		return clock.Add(time.Hour)
	}
	r := New(inAnHour, epoch)

	var runs []time.Duration
	for at := time.Duration(0); at < 3*time.Hour+30*time.Minute; at += time.Minute {
		clock = epoch.Add(at)
		runs = append(runs, s.serve(&r, at, at+1)...)
	}
	require.Len(t, runs, 3)
}

// The record stores ticks in UTC, but a job gets them in the local time zone, like those of cron.
func TestRecordedTickIsLocal(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 0))
	for what, started := range map[string]time.Duration{
		"a jittered tick":                  0,
		"a tick that was due at the start": 2 * day,
	} {
		var s store
		next := jittered(at(7*day, day), time.Hour, random)
		s.deploy(next, 0, time.Minute)

		r := New(next, epoch.Add(started))
		d := s.decide(&r, epoch.Add(2*day))
		require.Equal(t, Run, d.Action, what)
		require.Same(t, time.Local, d.Tick.Location(), what)
	}
}

// A canary skips its own past ticks while the other replicas are delaying theirs.
func TestCanaryDuringADelay(t *testing.T) {
	const h = time.Hour
	var s store
	r := New(func(t time.Time) time.Time { return at(day, 2*h)(t).Add(3 * h) }, epoch)
	s.serve(&r, 0, day+3*h)

	require.Empty(t, s.deploy(at(day, 10*h), day+3*h, day+3*h+time.Minute))
	require.Equal(t, []time.Duration{day + 5*h}, s.serve(&r, day+3*h+time.Minute, 2*day))
}

// A replica of the previous deployment runs the job once more and records its own next tick. The
// new replica corrects that, so that the tick doesn't look missed later.
func TestRollingDeploy(t *testing.T) {
	var s store
	old := New(at(5*time.Minute, 0), epoch)
	fresh := New(at(7*day, 0), epoch.Add(8*time.Minute))

	s.serve(&old, 0, 8*time.Minute)
	require.Empty(t, s.serve(&fresh, 8*time.Minute, 9*time.Minute))
	require.Equal(t, []time.Duration{10 * time.Minute}, s.serve(&old, 9*time.Minute, 12*time.Minute))

	require.Empty(t, s.serve(&fresh, 12*time.Minute, time.Hour))
	require.Empty(t, s.deploy(at(7*day, 0), day, 2*day))
}

// Without a recorded next tick, a schedule change is indistinguishable from a missed tick, so the
// job runs. If nothing is due, the replica adds the next tick to the record.
func TestWithoutRecord(t *testing.T) {
	for deploy, want := range map[time.Duration][]time.Duration{time.Hour: nil, 10 * time.Hour: {10 * time.Hour}} {
		var s store
		s.deploy(at(day, 0), -time.Hour, time.Minute)
		delete(s.kvs, keys.Status("job"))
		s.record = nil

		runs := s.deploy(at(day, 9*time.Hour), deploy, deploy+time.Hour)
		require.Equal(t, want, runs)

		record, _ := s.read()
		require.Equal(t, at(day, 9*time.Hour)(epoch.Add(deploy)), record.Next)
	}
}

// One replica's run fails after the next tick is already due. Another replica runs that tick
// without backing off.
func TestFailureAfterTheNextTick(t *testing.T) {
	var s store
	hourly := at(time.Hour, 0)
	s.deploy(hourly, 0, time.Minute)
	a, b := New(hourly, epoch), New(hourly, epoch)

	tick := epoch.Add(time.Hour)
	end := epoch.Add(2*time.Hour + time.Second)
	require.Equal(t, Run, s.decide(&a, tick).Action)
	require.Equal(t, Run, s.decide(&b, end).Action)

	_, update := a.Finish(Decision{Tick: tick}, keys.Failed, tick, end, "v")
	s.write(update)

	d := s.decide(&b, end)
	require.Equal(t, Run, d.Action)
	require.WithinDuration(t, tick.Add(time.Hour), d.Tick, 0)
}

// A replica starts with a clock that is a year ahead, and the clock is then corrected.
func TestClockIsSetBack(t *testing.T) {
	var s store
	r := New(at(time.Hour, 0), epoch.Add(365*day))
	s.serve(&r, 365*day, 365*day+time.Minute)

	runs := s.serve(&r, time.Minute, 3*time.Hour+time.Minute)
	require.Equal(t, []time.Duration{2 * time.Hour, 3 * time.Hour}, runs)
}

// Setting the clock back doesn't lengthen a backoff.
func TestClockIsSetBackDuringBackoff(t *testing.T) {
	var s store
	s.deploy(at(day, 0), 0, time.Minute)
	r := New(at(day, 0), epoch)
	now := epoch.Add(day + 5*time.Hour)

	d := s.decide(&r, now)
	r, update := r.Finish(d, keys.Failed, now, now, "v")
	s.write(update)
	require.Equal(t, BackOff, s.decide(&r, now).Action)

	now = now.Add(-4 * time.Hour)
	require.Equal(t, BackOff, s.decide(&r, now).Action)
	require.Equal(t, Run, s.decide(&r, now.Add(minBackoff)).Action)
}

// A job with jitter crashes on every run, and its replica restarts. Each new tick ends the backoff
// and runs within its jitter, but a new draw of the same tick doesn't end it.
func TestCrashesWithJitter(t *testing.T) {
	const interval, jitter, restart = 5 * time.Minute, 100 * time.Second, 5 * time.Second
	next := jittered(at(interval, 0), jitter, rand.New(rand.NewPCG(1, 2)))
	var s store
	s.deploy(next, 0, time.Minute)

	starts := map[time.Time][]time.Time{} // by the tick without its jitter
	for now := epoch; now.Before(epoch.Add(101 * interval)); now = now.Add(restart) {
		r := New(next, now)
		if d := s.decide(&r, now); d.Action == Run {
			s.write(r.Record().Begin(d.Tick, now))
			base := d.Tick.Truncate(interval)
			starts[base] = append(starts[base], now)
		}
	}

	require.Len(t, starts, 100)
	for base, times := range starts {
		require.LessOrEqual(t, times[0].Sub(base), jitter)
		if base.After(epoch.Add(2 * interval)) { // by now, the backoff is longer than the interval
			require.Len(t, times, 1)
		}
	}
}

// A replica that is waiting after a failure tells that backoff from the one after crashes, although
// the record shows unfinished runs during both.
func TestIsCrashBackoff(t *testing.T) {
	var s store
	s.deploy(at(day, 0), 0, time.Minute)
	r := New(at(day, 0), epoch)
	now := epoch.Add(day)

	d := s.decide(&r, now)
	r, update := r.Finish(d, keys.Failed, now, now, "v")
	s.write(update)
	for range suspiciousRuns { // on other replicas
		record, _ := s.read()
		s.write(record.Begin(d.Tick, now))
	}

	d = s.decide(&r, now)
	require.Equal(t, BackOff, d.Action)
	require.False(t, r.IsCrashBackoff(d))

	d = s.decide(&r, d.Until)
	require.True(t, r.IsCrashBackoff(d))
	require.WithinDuration(t, now.Add(minCrashBackoff), d.Until, 0)
}

// Crashes on a replica whose clock is ahead don't hold up the others until their clocks catch up.
func TestCrashesWithAFasterClock(t *testing.T) {
	var s store
	s.deploy(at(day, 0), 0, time.Minute)
	tick := epoch.Add(day)
	for range suspiciousRuns {
		record, _ := s.read()
		s.write(record.Begin(tick, tick.Add(time.Hour)))
	}

	require.Equal(t, []time.Duration{day}, s.deploy(at(day, 0), day, day+time.Minute))
}

// A replica with a slow clock leaves the record alone.
func TestClockIsBehind(t *testing.T) {
	var s store
	s.deploy(at(time.Hour, 0), day, day+90*time.Minute)
	before := s.revision
	require.Empty(t, s.deploy(at(time.Hour, 0), 0, time.Hour))
	require.Equal(t, before, s.revision)
}
