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
	schedules := map[string]jobTimes{
		"hourly": func(t time.Time) time.Time { return t.Truncate(time.Hour).Add(time.Hour) },
		"nightly": func(t time.Time) time.Time {
			t = t.In(zone)
			for day := 0; ; day++ {
				if next := time.Date(t.Year(), t.Month(), t.Day()+day, 2, 0, 0, 0, zone); next.After(t) {
					return next
				}
			}
		},
	}
	replayed(t, func(t *testing.T) {
		time.Sleep(time.Until(time.Date(2000, 3, 24, 12, 0, 0, 0, time.UTC)))
		server, r := lockertest.NewServer(t), rand.New(rand.NewPCG(1, 2))
		var mu sync.Mutex // guards runs
		runs := map[string][]time.Time{}
		start := func() (stop, kill func()) {
			etcd := server.Etcd()
			// A long TTL needs few keepalives, which keeps the test fast.
			c, err := locker.NewFromClient(context.Background(), etcd, 600)
			require.NoError(t, err)
			ctx, cancel := context.WithCancel(context.Background())
			var working sync.WaitGroup
			for name, schedule := range schedules {
				working.Go(func() {
					err := c.Schedule(ctx, name, "v", schedule, func(ctx context.Context, tick time.Time, _ int64) error {
						select {
						case <-time.After(time.Minute):
						case <-ctx.Done():
							return ctx.Err()
						}
						mu.Lock()
						defer mu.Unlock()
						runs[name] = append(runs[name], tick)
						return nil
					})
					require.ErrorIs(t, err, context.Canceled)
				})
			}
			stop = func() { cancel(); working.Wait(); c.Close() }
			return stop, func() { etcd.Close(); stop() }
		}
		var stops, kills [3]func()
		for i := range stops {
			stops[i], kills[i] = start()
		}
		began, troubles := time.Now(), map[string]int{}
		for day := range *days {
			due := schedules["hourly"](began.Add(time.Duration(24*day+r.IntN(12)) * time.Hour))
			// Strike before, at or during a run.
			time.Sleep(time.Until(due) - time.Minute + upTo(r, 2*time.Minute))
			i, trouble := r.IntN(len(stops)), pick(r, "outage", "death", "deployment", "downtime")
			troubles[trouble]++
			switch trouble {
			case "outage":
				server.Freeze()
				time.Sleep(upTo(r, 20*time.Minute))
				server.Thaw()
			case "death":
				kills[i]()
				stops[i], kills[i] = start()
			default:
				for i := range stops {
					stops[i]()
				}
				if trouble == "downtime" {
					time.Sleep(upTo(r, 5*time.Hour))
				}
				for i := range stops {
					stops[i], kills[i] = start()
				}
			}
		}
		time.Sleep(2 * time.Hour)
		for i := range stops {
			stops[i]()
		}
		for name, schedule := range schedules {
			all := runs[name]
			times, repeated := 0, 0
			for tick := schedule(began); tick.Before(time.Now().Add(-2 * time.Hour)); tick = schedule(tick) {
				times++
				for len(all) > 0 && all[0].Before(tick) {
					all = all[1:]
				}
				require.NotEmpty(t, all, "%s at %v", name, tick)
				for len(all) > 1 && all[1].Equal(all[0]) {
					all, repeated = all[1:], repeated+1
				}
			}
			require.LessOrEqual(t, repeated, *days, name)
			t.Logf("%s: %d ticks, %d runs, %d of them repeated", name, times, len(runs[name]), repeated)
		}
		t.Log("troubles:", troubles)
	})
}
