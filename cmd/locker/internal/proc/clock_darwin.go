package proc

import "golang.org/x/sys/unix"

// guardClock keeps running while the machine is asleep. So does CLOCK_MONOTONIC, but that clock
// jumps briefly when the wall clock is set.
const guardClock = unix.CLOCK_MONOTONIC_RAW
