package keys

import (
	"strings"
	"time"
)

const (
	tickSuffix   = "/.once"
	runSuffix    = tickSuffix + "/run"
	statusSuffix = tickSuffix + "/status"
)

// MaxAhead is how far a tick may be ahead of the local clock. A tick further in the future means
// that some machine's clock is wrong.
const MaxAhead = time.Hour

// Tick returns the key that stores a job's last completed tick.
func Tick(job string) string { return job + tickSuffix }

// Run returns the key that describes a job's last successful run.
func Run(job string) string { return job + runSuffix }

// Status returns the key that stores the rest of a job's [Record].
func Status(job string) string { return job + statusSuffix }

// RecordKeys is the number of keys that [OfJob] returns.
const RecordKeys = 3

// OfJob returns the keys of a job's [Record], most important first. A user who lacks permission for
// some of them uses only the first one or two.
func OfJob(job string) []string { return []string{Tick(job), Run(job), Status(job)} }

// JobOf returns the job that key belongs to. If key is not one of the keys from [OfJob], it returns
// key and false.
func JobOf(key string) (job string, ok bool) {
	for _, suffix := range [...]string{tickSuffix, runSuffix, statusSuffix} {
		if name, found := strings.CutSuffix(key, suffix); found {
			return name, true
		}
	}
	return key, false
}

// FormatTick returns the value of a [Tick] key.
func FormatTick(tick time.Time) string { return tick.UTC().Format(time.RFC3339Nano) }

// ParseTick parses the value of a [Tick] key. It accepts only what [FormatTick] returns, because
// anything else was written by another program.
func ParseTick(value []byte) (tick time.Time, ok bool) {
	tick, err := time.Parse(time.RFC3339Nano, string(value))
	return tick, err == nil && FormatTick(tick) == string(value)
}

// FormatRun returns the value of a [Run] key. value is the value of the job's lock.
func FormatRun(began, ended time.Time, value string) string {
	return began.UTC().Format(time.RFC3339) + " " + ended.UTC().Format(time.RFC3339) + " " + value
}

// ParseRun parses the value of a [Run] key. It returns zero values if text is malformed.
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
