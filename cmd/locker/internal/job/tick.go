// Package job computes the ticks of `locker run -every` and -once, and describes job records. It
// sends no requests.
package job

import (
	"errors"
	"fmt"
	"strconv"
	"time"
)

// maxNumber is the largest numeric tick. A number is stored as that many nanoseconds after the Unix
// epoch, so that the key always has the format that Client.Once uses. The resulting times all fall
// in 1970, where no real date tick can be.
const maxNumber = 9_999_999_999_999_999 // 116 days

// EndOfNumbers separates the two kinds of tick: numbers are before it, and times are not.
var EndOfNumbers = time.Date(1971, 1, 1, 0, 0, 0, 0, time.UTC)

// IsNumber reports whether a tick is a number rather than a time. A job may switch between the two
// kinds, so callers don't compare ticks of different kinds. Every time tick is later than all
// numeric ticks.
func IsNumber(tick time.Time) bool { return !tick.Before(time.Unix(0, 0)) && tick.Before(EndOfNumbers) }

// ShowTick formats a tick for a message: a number as it was given, or a time in the local zone.
func ShowTick(tick time.Time) string {
	if IsNumber(tick) {
		return strconv.FormatInt(tick.UnixNano(), 10)
	}
	return tick.Local().Format(time.RFC3339)
}

// TickOf returns the start of the interval that contains now. The first interval of a day or week
// starts at midnight plus from.
//
// Intervals longer than an hour follow the local clock, so a daily job has exactly one tick per
// calendar day, even when daylight saving time starts or ends. Shorter intervals follow UTC,
// because the local clock repeats an hour when daylight saving time ends.
func TickOf(now time.Time, every, from time.Duration) time.Time {
	if every <= time.Hour {
		return now.Add(-from).Truncate(every).Add(from)
	}
	_, offset := now.Zone()
	t := now.UTC().Add(time.Duration(offset)*time.Second - from).Truncate(every).Add(from)
	return time.Date(t.Year(), t.Month(), t.Day(), t.Hour(), t.Minute(), t.Second(), t.Nanosecond(), now.Location())
}

// ClockError returns the error for a time tick that is before [EndOfNumbers].
func ClockError(tick time.Time) error {
	return fmt.Errorf("%s is before 1971; check this host's clock", tick.Format(time.DateOnly))
}

// ParseTick parses a number, a timestamp with a zone offset, or a date, which stands for local
// midnight.
func ParseTick(text string) (tick time.Time, err error) {
	if number, err := strconv.ParseUint(text, 10, 64); err == nil || errors.Is(err, strconv.ErrRange) {
		if number > maxNumber {
			return tick, fmt.Errorf("numeric tick %s must not exceed 16 digits", text)
		}
		return time.Unix(0, int64(number)), nil
	}
	for _, layout := range []string{time.RFC3339, "2006-01-02T15:04Z07:00", time.DateOnly} {
		switch tick, err = time.ParseInLocation(layout, text, time.Local); {
		case err != nil:
			continue
		case tick.Before(EndOfNumbers):
			return tick, ClockError(tick)
		case layout == time.DateOnly:
			return tick, ErrZone
		}
		return tick, nil
	}
	return tick, fmt.Errorf("%q is not a date (2006-01-02), a timestamp (2006-01-02T15:04:05+01:00) or a number", text)
}
