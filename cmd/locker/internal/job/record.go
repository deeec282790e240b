package job

import (
	"fmt"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// A Run is the last run of a job that has succeeded. Two keys describe it:
//
//	NAME/.once      2026-01-31T00:00:00Z                                 TICK
//	NAME/.once/run  2026-01-31T02:00:01Z 2026-01-31T02:31:07Z db-2:4711  BEGAN ENDED VALUE
//
// Only the first key decides whether a job runs. The second one belongs to it if one transaction
// has written both. It is missing if the user has no right to write it, or if Client.Once, Schedule
// or an earlier version of this command has finished the tick.
type Run struct {
	Job          string
	Tick         time.Time // zero if no run has finished
	Began, Ended time.Time // on the clock of the host that ran it; zero if unknown
	Value        string    // of the lock, such as db-2:4711; "" if unknown
}

const TickSuffix = "/.once"

func TickKey(job string) string { return job + TickSuffix }

func RunKey(job string) string { return TickKey(job) + "/run" }

// String says for people when the run has ended, and who held the lock. If that is unknown, it says
// which tick has finished.
func (r Run) String() string {
	if r.Ended.IsZero() {
		return "for " + ShowTick(r.Tick)
	}
	return r.Ended.Local().Format("2006-01-02 15:04") + " by " + show.Text(r.Value)
}

// End returns when the run has ended. If that is unknown, end returns the tick, which is earlier.
// It returns the zero time if the tick is a number, or if no run has finished.
func (r Run) End() time.Time {
	if r.Ended.IsZero() && !IsNumber(r.Tick) {
		return r.Tick
	}
	return r.Ended
}

// Details returns the content of the second key.
func (r Run) Details() string {
	return fmt.Sprintf("%s %s %s", r.Began.UTC().Format(time.RFC3339), r.Ended.UTC().Format(time.RFC3339), r.Value)
}

func (r *Run) AddDetails(text string) {
	began, rest, _ := strings.Cut(text, " ")
	ended, value, _ := strings.Cut(rest, " ")
	from, errBegan := time.Parse(time.RFC3339, began)
	to, errEnded := time.Parse(time.RFC3339, ended)
	if errBegan == nil && errEnded == nil {
		r.Began, r.Ended, r.Value = from, to, value
	}
}
