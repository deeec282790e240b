//go:build linux || darwin || freebsd || openbsd || dragonfly

package proc

import (
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// Group returns a process group in the notation of kill(2) if it exists.
func Group(group int) []int {
	if group <= 1 || unix.Kill(-group, 0) != nil {
		return nil
	}
	return []int{-group}
}

// NamesOf returns the numbers and names of the processes that have not ended.
func NamesOf(pids []int) string {
	var names []string
	for _, pid := range pids {
		if name := nameOf(pid); name != "" {
			names = append(names, name)
		}
	}
	return strings.Join(names, ", ")
}

// Clock returns the time of a clock that all processes share. If the system has such a clock, it
// goes on while the machine is suspended.
func Clock() time.Duration {
	var t unix.Timespec
	unix.ClockGettime(guardClock, &t)
	return time.Duration(t.Nano())
}
