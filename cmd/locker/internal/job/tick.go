// Package job computes the ticks of `locker run -every` and -once, and describes job records. It
// sends no requests.
//
// A job is a command that runs once per tick, on any host. A tick is the scheduled time that a run
// is for. It can also be a number, which is stored as that many nanoseconds after the Unix epoch,
// and so falls in 1970. A job's record is what etcd stores about its runs. In a record, a time that
// is unknown or doesn't apply is zero.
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

// TickOf returns the start of the interval that contains now. The every argument is the length of
// an interval. The from argument is how long after midnight the first interval of a day or week
// starts.
func TickOf(now time.Time, every, from time.Duration) time.Time {
	// Short intervals follow UTC, because the local clock repeats an hour when daylight saving time
	// ends.
	if every <= time.Hour {
		return now.Add(-from).Truncate(every).Add(from)
	}

	// Longer intervals follow the local clock, so a daily job has exactly one tick per calendar
	// day, even when daylight saving time starts or ends. Truncate ignores time zones, so round the
	// local clock's reading as if it were UTC, and then interpret the result in the local zone.
	_, offsetSeconds := now.Zone()
	offset := time.Duration(offsetSeconds) * time.Second
	start := now.UTC().Add(offset - from).Truncate(every).Add(from)

	year, month, day := start.Date()
	hour, minute, second := start.Clock()
	return time.Date(year, month, day, hour, minute, second, start.Nanosecond(), now.Location())
}

// ClockError returns the error for a time tick that is before [EndOfNumbers].
func ClockError(tick time.Time) error {
	return fmt.Errorf("%s is before 1971; check this host's clock", tick.Format(time.DateOnly))
}

// ParseTick parses a number, a timestamp with a zone offset, or a date, which stands for local
// midnight.
func ParseTick(text string) (time.Time, error) {
	number, err := strconv.ParseUint(text, 10, 64)
	if err == nil || errors.Is(err, strconv.ErrRange) {
		if number > maxNumber { // includes ErrRange, which comes with the largest uint64
			return time.Time{}, fmt.Errorf("numeric tick %s must not exceed 16 digits", text)
		}
		return time.Unix(0, int64(number)), nil
	}

	const withoutSeconds = "2006-01-02T15:04Z07:00"
	for _, layout := range []string{time.RFC3339, withoutSeconds, time.DateOnly} {
		tick, err := time.ParseInLocation(layout, text, time.Local)
		if err != nil {
			continue
		}
		if tick.Before(EndOfNumbers) {
			return tick, ClockError(tick) // 1970 is reserved for numeric ticks
		}
		if layout == time.DateOnly && ErrZone != nil {
			return tick, ErrZone // TZ is invalid, so local midnight is unknown
		}
		return tick, nil
	}

	return time.Time{}, fmt.Errorf("%q is not a date (2006-01-02), "+
		"a timestamp (2006-01-02T15:04:05+01:00) or a number", text)
}
