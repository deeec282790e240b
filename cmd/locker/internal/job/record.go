package job

import (
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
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

// ParseRun returns the run that a job's two keys describe. Either may be nil. ok is false if the
// first key holds anything but a tick.
func ParseRun(job string, tick, details *mvccpb.KeyValue) (r Run, ok bool) {
	r.Job = job
	if tick == nil {
		return r, true
	}
	if r.Tick, ok = keys.ParseTick(tick.Value); !ok || tick.Lease != 0 {
		return Run{Job: job}, false
	}
	if details != nil && details.ModRevision == tick.ModRevision {
		r.Began, r.Ended, r.Value = keys.ParseRun(details.Value)
	}
	return r, true
}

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
