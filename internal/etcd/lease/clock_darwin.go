package lease

import (
	"time"

	"golang.org/x/sys/unix"
)

// sinceBoot reads CLOCK_MONOTONIC_RAW, which keeps running while the machine is asleep. Unlike
// CLOCK_MONOTONIC, it is unaffected by wall clock adjustments.
func sinceBoot() time.Duration {
	var ts unix.Timespec
	if unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &ts) != nil {
		return monotonic() // a sandbox may forbid the call
	}
	return time.Duration(ts.Nano())
}
