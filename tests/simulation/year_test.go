package simulation

import (
	"context"
	"flag"
	"math/rand/v2"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

var days = flag.Int("days", 3, "number of days that TestYear simulates")

// Three replicas in Helsinki run a nightly and an hourly job, starting just before daylight saving
// time begins. Each day brings an outage, a crash, a deployment or downtime. Every tick must be run
// or be superseded by a later run, and each job may repeat at most one run per simulated day.
func TestYear(t *testing.T) {
	t.Parallel()
	zone, err := time.LoadLocation("Europe/Helsinki")
	require.NoError(t, err)
	schedules := map[string]jobTimes{"hourly": hourly, "nightly": nightly(zone)}

	replayed(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2000, 3, 24, 12, 0, 0, 0, time.UTC)))
		f := &fleet{
			t:         t,
			server:    lockertest.NewServer(t),
			schedules: schedules,
			runs:      map[string][]time.Time{},
		}
		f.startAll()

		r := rand.New(rand.NewPCG(1, 2))
		began := time.Now()
		troubles := map[string]int{}
		for day := range *days {
			// Strike before, at or during a run.
			hour := time.Duration(24*day+r.IntN(12)) * time.Hour
			due := hourly(began.Add(hour))
			time.Sleep(time.Until(due) - time.Minute + upTo(r, 2*time.Minute))
			trouble := f.disturb(r)
			troubles[trouble]++
		}

		const catchUp = 2 * time.Hour
		time.Sleep(catchUp)
		f.stopAll()

		end := time.Now().Add(-catchUp)
		for name, schedule := range schedules {
			remaining := f.runs[name]
			var ticks, repeated int
			for tick := schedule(began); tick.Before(end); tick = schedule(tick) {
				ticks++
				for len(remaining) > 0 && remaining[0].Before(tick) {
					remaining = remaining[1:]
				}
				require.NotEmpty(t, remaining, "%s at %v", name, tick)

				for len(remaining) > 1 && remaining[1].Equal(remaining[0]) {
					remaining = remaining[1:]
					repeated++
				}
			}
			require.LessOrEqual(t, repeated, *days, name)
			t.Logf("%s: %d ticks, %d runs, %d of them repeated", name, ticks, len(f.runs[name]), repeated)
		}
		t.Log("troubles:", troubles)
	})
}

func hourly(t time.Time) time.Time { return t.Truncate(time.Hour).Add(time.Hour) }

// nightly returns a schedule with a tick at 2:00 each night in a time zone.
func nightly(zone *time.Location) jobTimes {
	return func(t time.Time) time.Time {
		t = t.In(zone)
		for day := 0; ; day++ {
			if next := time.Date(t.Year(), t.Month(), t.Day()+day, 2, 0, 0, 0, zone); next.After(t) {
				return next
			}
		}
	}
}

// A fleet is three replicas that run the same scheduled jobs.
type fleet struct {
	t         *testing.T
	server    *lockertest.Server
	schedules map[string]jobTimes
	replicas  [3]struct{ stop, kill func() }

	mu   sync.Mutex             // guards runs
	runs map[string][]time.Time // the ticks of each job's finished runs
}

// start starts replica i.
func (f *fleet) start(i int) {
	const ttlSeconds = 600 // a long TTL needs few keepalives, which keeps the test fast
	etcd := f.server.Etcd()
	c, err := locker.NewFromClient(context.Background(), etcd, ttlSeconds)
	require.NoError(f.t, err)

	ctx, cancel := context.WithCancel(context.Background())
	var working sync.WaitGroup
	for name, schedule := range f.schedules {
		working.Go(func() {
			err := c.Schedule(ctx, name, "v", schedule, func(ctx context.Context, tick time.Time, _ int64) error {
				return f.work(ctx, name, tick)
			})
			require.ErrorIs(f.t, err, context.Canceled)
		})
	}

	stop := func() {
		cancel()
		working.Wait()
		c.Close()
	}
	f.replicas[i].stop = stop
	f.replicas[i].kill = func() {
		etcd.Close()
		stop()
	}
}

func (f *fleet) startAll() {
	for i := range f.replicas {
		f.start(i)
	}
}

func (f *fleet) stopAll() {
	for _, replica := range f.replicas {
		replica.stop()
	}
}

// work is one run of the named job, which takes a minute.
func (f *fleet) work(ctx context.Context, name string, tick time.Time) error {
	select {
	case <-time.After(time.Minute):
	case <-ctx.Done():
		return ctx.Err()
	}

	f.mu.Lock()
	defer f.mu.Unlock()
	f.runs[name] = append(f.runs[name], tick)
	return nil
}

// disturb causes a random kind of trouble, and returns its name when it is over.
func (f *fleet) disturb(r *rand.Rand) (trouble string) {
	victim := r.IntN(len(f.replicas))
	trouble = pick(r, "outage", "death", "deployment", "downtime")

	switch trouble {
	case "outage":
		f.server.Freeze()
		time.Sleep(upTo(r, 20*time.Minute))
		f.server.Thaw()
	case "death":
		f.replicas[victim].kill()
		f.start(victim)
	case "deployment":
		f.stopAll()
		f.startAll()
	case "downtime":
		f.stopAll()
		time.Sleep(upTo(r, 5*time.Hour))
		f.startAll()
	}
	return trouble
}
