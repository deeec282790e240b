package job

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/keys"
)

var zones = []string{
	"UTC",
	"Europe/Helsinki",
	"Europe/London",
	"America/New_York",
	"Asia/Kolkata",
	"Africa/Cairo",
	"Australia/Lord_Howe",
	"Pacific/Kiritimati",
	"America/Havana",
}

// overYear calls f with every time in a year at which cron would start a job with the given
// interval. It does so for several time zones and several offsets from midnight.
func overYear(t *testing.T, every time.Duration, f func(zone string, began time.Time)) {
	t.Helper()
	const (
		minutesPerDay = 24 * 60
		offsetStep    = 150 // minutes
	)
	interval := int(every / time.Minute)
	runsPerYear := int(365 * 24 * time.Hour / every)

	for _, name := range zones {
		zone, err := time.LoadLocation(name)
		require.NoError(t, err)

		for offset := 0; offset < interval; offset += offsetStep {
			for n := range runsPerYear {
				minute := offset + n*interval
				began := time.Date(2026, 1, 5, 0, minute, 0, 0, zone)
				if began.Hour()*60+began.Minute() != minute%minutesPerDay {
					continue // daylight saving time skips this time, and cron may too
				}
				f(name, began)
			}
		}
	}
}

// A job runs every time that cron starts it, even when daylight saving time starts or ends.
func TestTickOf(t *testing.T) {
	for _, every := range []time.Duration{24 * time.Hour, 12 * time.Hour, 6 * time.Hour, 7 * 24 * time.Hour} {
		for _, from := range []time.Duration{0, 150 * time.Minute, every / 2} {
			last := map[string]time.Time{}
			overYear(t, every, func(zone string, began time.Time) {
				tick := TickOf(began, every, from)
				if tick.Sub(last[zone]) < 0 { // overYear has moved on to the next offset
					last[zone] = time.Time{}
				}

				require.True(t, tick.After(last[zone]), "%s, every %v from %v: no run at %v", zone, every, from, began)
				require.Less(t, tick.Sub(began), keys.MaxAhead)
				last[zone] = tick
			})
		}
	}
}

// If days start at noon, a window from 22:00 to 5:00 falls within one day, even if daylight saving
// time starts or ends that night.
func TestTickOf_Night(t *testing.T) {
	overYear(t, 24*time.Hour, func(zone string, began time.Time) {
		y, m, d := began.Date()
		ticks := map[time.Time]bool{}
		for _, minute := range []int{22 * 60, 24*60 - 1, 24 * 60, 25*60 + 30, 29 * 60} {
			at := time.Date(y, m, d, 0, minute, 0, 0, began.Location())
			ticks[TickOf(at, 24*time.Hour, 12*time.Hour)] = true
		}
		require.Len(t, ticks, 1, "%s: %v", zone, began)
	})
}

// A daily job has the same tick all day, so it runs only once even if another host starts it late
// or someone reruns it manually.
func TestTickOf_SameDay(t *testing.T) {
	overYear(t, 24*time.Hour, func(zone string, began time.Time) {
		y, m, d := began.Date()
		lastMinute := time.Date(y, m, d, 23, 59, 0, 0, began.Location())
		require.Equal(t, TickOf(began, 24*time.Hour, 0), TickOf(lastMinute, 24*time.Hour, 0), "%s: %v", zone, began)
	})
}

// Short intervals have no gaps, even when the local clock repeats an hour.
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

// Today's date is never in the future, in any time zone.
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

// In any time zone, numeric ticks keep their order and their text, and are distinct from times.
func TestParseTick_Number(t *testing.T) {
	defer func(zone *time.Location) { time.Local = zone }(time.Local)
	for _, offset := range []int{-11, 0, 14} {
		time.Local = time.FixedZone("", offset*3600)
		testNumbers(t)
	}
}

// testNumbers checks numeric ticks in the current local time zone.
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
