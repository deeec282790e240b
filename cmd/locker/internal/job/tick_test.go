package job

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/keys"
)

var zones = []string{"UTC", "Europe/Helsinki", "Europe/London", "America/New_York", "Asia/Kolkata", "Africa/Cairo", "Australia/Lord_Howe", "Pacific/Kiritimati", "America/Havana"}

// overYear calls f with each time of the year that cron would start a job in a zone: every day at
// the same time, or every so many hours from midnight on.
func overYear(t *testing.T, every time.Duration, f func(zone string, began time.Time)) {
	t.Helper()
	for _, name := range zones {
		zone, err := time.LoadLocation(name)
		require.NoError(t, err)
		for minute := 0; minute < int(every/time.Minute); minute += 150 {
			for n := range int(365 * 24 * time.Hour / every) {
				began := time.Date(2026, 1, 5, 0, minute+n*int(every/time.Minute), 0, 0, zone)
				if clock := (minute + n*int(every/time.Minute)) % (24 * 60); began.Hour()*60+began.Minute() != clock {
					continue // summer time leaves this time out, and so may cron
				}
				f(name, began)
			}
		}
	}
}

// A job runs at each time of its crontab, even if summer time begins or ends.
func TestTickOf(t *testing.T) {
	for _, every := range []time.Duration{24 * time.Hour, 12 * time.Hour, 6 * time.Hour, 7 * 24 * time.Hour} {
		for _, from := range []time.Duration{0, 150 * time.Minute, every / 2} {
			last := map[string]time.Time{}
			overYear(t, every, func(zone string, began time.Time) {
				tick := TickOf(began, every, from)
				if tick.Sub(last[zone]) < 0 { // the next minute of the day begins
					last[zone] = time.Time{}
				}
				require.True(t, tick.After(last[zone]), "%s, every %v from %v: no run at %v", zone, every, from, began)
				require.Less(t, tick.Sub(began), keys.MaxAhead)
				last[zone] = tick
			})
		}
	}
}

// If days begin at noon, a window from 22:00 to 5:00 is in one day, even if summer time begins or
// ends in that night.
func TestTickOf_Night(t *testing.T) {
	overYear(t, 24*time.Hour, func(zone string, began time.Time) {
		y, m, d := began.Date()
		ticks := map[time.Time]bool{}
		for _, minute := range []int{22 * 60, 24*60 - 1, 24 * 60, 25*60 + 30, 29 * 60} {
			ticks[TickOf(time.Date(y, m, d, 0, minute, 0, 0, began.Location()), 24*time.Hour, 12*time.Hour)] = true
		}
		require.Len(t, ticks, 1, "%s: %v", zone, began)
	})
}

// A daily job runs once a day: another host may be late, and the job may be repeated by hand.
func TestTickOf_SameDay(t *testing.T) {
	overYear(t, 24*time.Hour, func(zone string, began time.Time) {
		y, m, d := began.Date()
		require.Equal(t, TickOf(began, 24*time.Hour, 0), TickOf(time.Date(y, m, d, 23, 59, 0, 0, began.Location()), 24*time.Hour, 0), "%s: %v", zone, began)
	})
}

// Short intervals follow each other without a gap, although the clock shows an hour twice.
func TestTickOf_Short(t *testing.T) {
	for _, name := range zones {
		zone, err := time.LoadLocation(name)
		require.NoError(t, err)
		last := time.Time{}
		for now := time.Date(2026, 1, 1, 0, 0, 0, 0, zone); now.Year() == 2026; now = now.Add(20 * time.Minute) {
			tick := TickOf(now, 20*time.Minute, 5*time.Minute)
			require.True(t, tick.After(last), "%s: no run at %v", name, now)
			last = tick
		}
	}
}

// Hosts of the released version count days in UTC. While both versions run, no night is without a
// run, whichever host is first.
func TestTickOf_Released(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	last := map[string]time.Time{}
	var before time.Time
	overYear(t, 24*time.Hour, func(zone string, began time.Time) {
		if began.Before(before) { // the next minute of the day, or the next zone, begins
			clear(last)
		}
		before = began
		ticks := []time.Time{began.Truncate(24 * time.Hour), TickOf(began, 24*time.Hour, 0)}
		random.Shuffle(2, func(i, j int) { ticks[i], ticks[j] = ticks[j], ticks[i] })
		ran := false
		for _, tick := range ticks {
			if tick.After(last[zone]) {
				last[zone], ran = tick, true
			}
		}
		require.True(t, ran, "%s: no run at %v", zone, began)
	})
}

// The date of today is never ahead of the clock.
func TestParseTick_Date(t *testing.T) {
	defer func(zone *time.Location) { time.Local = zone }(time.Local)
	for _, offset := range []int{-11, 0, 2, 9, 14} {
		time.Local = time.FixedZone("", offset*3600)
		now := time.Now()
		tick, err := ParseTick(now.Format(time.DateOnly))
		require.NoError(t, err)
		require.False(t, tick.After(now))
		require.Less(t, now.Sub(tick), 24*time.Hour)
	}
}

// Numbers keep their order and their text, and are told from times, in each zone.
func TestParseTick_Number(t *testing.T) {
	defer func(zone *time.Location) { time.Local = zone }(time.Local)
	for _, offset := range []int{-11, 0, 14} {
		time.Local = time.FixedZone("", offset*3600)
		testNumbers(t)
	}
}

func testNumbers(t *testing.T) {
	t.Helper()
	last := time.Time{}
	for _, text := range []string{"0", "7", "29999999999", "30000000000", "20260501123000", "9999999999999999"} {
		tick, err := ParseTick(text)
		require.NoError(t, err)
		require.True(t, IsNumber(tick))
		require.True(t, tick.After(last))
		require.Equal(t, text, ShowTick(tick))
		last = tick
	}
	for _, text := range []string{"10000000000000000", "99999999999999999999999", "-1", "1.5", "", "1e3"} {
		_, err := ParseTick(text)
		require.Error(t, err, text)
	}
	require.False(t, IsNumber(time.Time{}))
	require.False(t, IsNumber(time.Now()))
}
