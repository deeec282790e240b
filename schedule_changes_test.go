package locker_test

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/codes"
)

// daily returns a schedule with one tick a day, at the given time after midnight UTC.
func daily(at time.Duration) scheduleFunc {
	return func(t time.Time) time.Time { return every(24 * time.Hour)(t.Add(-at)).Add(at) }
}

// startWith starts a replica with its own schedule.
func (f *fleet) startWith(schedule scheduleFunc) *replica {
	f.schedule = schedule
	return f.start("replica")[0]
}

// Replicas with two schedules run side by side for a while. Afterward, a deploy of the remaining
// schedule neither runs the job nor drops a run that it interrupts.
func TestSchedule_AfterMixedSchedules(t *testing.T) {
	long(t)
	const h, m = time.Hour, time.Minute
	type period struct{ from, to time.Duration }
	for name, c := range map[string]struct {
		kept, gone scheduleFunc
		keptFrom   time.Duration
		goneDuring period
		deploy     time.Duration
		want       []time.Duration
	}{
		"a canary":                          {daily(h), daily(3 * h), 0, period{h + 30*m, h + 35*m}, 3*h + 30*m, hours(1, 1)},
		"a canary before a run":             {hourly, daily(h), 0, period{h + 30*m, h + 35*m}, 2*h + m, hours(1, 2)},
		"a canary just before a run":        {daily(h + 5*m), daily(20 * h), 0, period{h + m, h + 2*m}, h + 6*m, []time.Duration{h + 5*m}},
		"a change during a run":             {daily(h), hourly, h + m, period{0, h + 3*m}, 2*h + 30*m, hours(1, 1)},
		"a rollout that includes a run":     {daily(h), hourly, h + 40*m, period{0, 2*h + 5*m}, 3*h + 30*m, hours(1, 2)},
		"a rollout that includes many runs": {daily(h), hourly, h + 40*m, period{0, 4*h + 5*m}, 5*h + 30*m, hours(1, 4)},
	} {
		t.Run(name, func(t *testing.T) {
			withFleet(t, nil, func(t *testing.T, f *fleet) {
				f.work = busy(2 * m)
				var kept, gone *replica
				for now := time.Duration(0); now < c.deploy; now += m {
					f.until(now)
					if now == c.keptFrom {
						kept = f.startWith(c.kept)
					}
					switch now {
					case c.goneDuring.from:
						gone = f.startWith(c.gone)
					case c.goneDuring.to:
						gone.stop()
					}
				}
				f.until(c.deploy)
				kept.stop()
				f.startWith(c.kept)
				f.until(c.deploy + 20*m)
				require.Equal(t, c.want, f.take())
			})
		})
	}
}

// Between ticks, a replica reads the record every 15 minutes, and writes nothing.
func TestSchedule_CostBetweenTicks(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		p.ttl = 600
		c := p.newClient(t)
		start(func() error { return c.Schedule(t.Context(), "job", "v", daily(20*time.Hour), notScheduled) })
		time.Sleep(10 * time.Minute)
		before := c.Stats().Transactions
		time.Sleep(2 * time.Hour)
		require.InDelta(t, 8, c.Stats().Transactions-before, 1)
	})
}

// A failure of those reads neither stops the job nor warns of a delay.
func TestSchedule_RejectedBetweenTicks(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		p.ttl = 3 * 3600
		c := p.newClient(t)
		ended := start(func() error { return c.Schedule(t.Context(), "job", "v", daily(20*time.Hour), notScheduled) })
		time.Sleep(10 * time.Minute)
		p.reject(codes.PermissionDenied)
		time.Sleep(40 * time.Minute)
		p.reject(codes.OK)
		require.Empty(t, ended)
		require.Empty(t, p.logged())
	})
}

func notScheduled(context.Context, time.Time, int64) error { panic("no tick is due") }
