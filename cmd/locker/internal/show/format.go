package show

import (
	"fmt"
	"time"
)

const day = 24 * time.Hour

// Duration formats a duration in a single unit, such as 26h or 9d.
func Duration(d time.Duration) string {
	switch {
	case d < time.Minute:
		return d.Truncate(time.Second).String()
	case d < time.Hour:
		return fmt.Sprintf("%dm", d/time.Minute)
	case d < 3*day: // whole days would be too coarse; the exact limit isn't critical
		return fmt.Sprintf("%dh", d/time.Hour)
	}
	return fmt.Sprintf("%dd", d/day)
}

// Remaining formats the time until an expiry, such as 1h59m or 364d, in at most six characters.
// Unlike [Duration], it keeps a second unit, so that a fresh 2-hour lease doesn't appear as 1h.
func Remaining(d time.Duration) string {
	switch {
	case d < time.Minute:
		return Duration(d)
	case d < time.Hour:
		return fmt.Sprintf("%dm%02ds", d/time.Minute, d%time.Minute/time.Second)
	case d < day:
		return fmt.Sprintf("%dh%02dm", d/time.Hour, d%time.Hour/time.Minute)
	case d < 100*day:
		return fmt.Sprintf("%dd%02dh", d/day, d%day/time.Hour)
	}
	return Duration(d) // three digits of days leave no room for the hours
}

// Lease formats a lease ID as etcdctl does, or returns "0" for no lease.
func Lease(lease int64) string {
	if lease == 0 {
		return "0"
	}
	return fmt.Sprintf("%016x", lease)
}
