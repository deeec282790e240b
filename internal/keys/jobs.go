package keys

import (
	"strings"
	"time"
)

const (
	tickSuffix = "/.once"
	runSuffix  = tickSuffix + "/run"
)

// MaxAhead is how far a tick may be ahead of the clock. A later one means that a clock is wrong.
const MaxAhead = time.Hour

// Tick returns the key that stores the last finished tick of a job.
func Tick(job string) string { return job + tickSuffix }

// Run returns the key that describes the last successful run of a job.
func Run(job string) string { return job + runSuffix }

// JobOf returns the job that a [Tick] or [Run] key belongs to. For other keys, ok is false and job
// is the key.
func JobOf(key string) (job string, ok bool) {
	if job, ok = strings.CutSuffix(key, runSuffix); ok {
		return job, true
	}
	return strings.CutSuffix(key, tickSuffix)
}

// FormatTick returns the value of a [Tick] key.
func FormatTick(tick time.Time) string { return tick.UTC().Format(time.RFC3339Nano) }

// ParseTick parses the value of a [Tick] key. It accepts only what [FormatTick] returns, because
// anything else was written by another program.
func ParseTick(value []byte) (tick time.Time, ok bool) {
	tick, err := time.Parse(time.RFC3339Nano, string(value))
	return tick, err == nil && FormatTick(tick) == string(value)
}

// FormatRun returns the value of a [Run] key. value is that of the job's lock.
func FormatRun(began, ended time.Time, value string) string {
	return began.UTC().Format(time.RFC3339) + " " + ended.UTC().Format(time.RFC3339) + " " + value
}

// ParseRun parses the value of a [Run] key. It returns zero values if that is malformed.
func ParseRun(text []byte) (began, ended time.Time, value string) {
	first, rest, _ := strings.Cut(string(text), " ")
	second, value, _ := strings.Cut(rest, " ")
	began, errBegan := time.Parse(time.RFC3339, first)
	ended, errEnded := time.Parse(time.RFC3339, second)
	if errBegan != nil || errEnded != nil {
		return time.Time{}, time.Time{}, ""
	}
	return began, ended, value
}
