package check

import (
	"cmp"
	"fmt"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

var labelEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`)

// Metrics returns each job's deadline and the time of its last success, in the Prometheus text
// format. A within of 0 selects the default limit. An unknown time is 0, so that an alert fires.
func Metrics(jobs []job.Job, now time.Time, within time.Duration) string {
	var text strings.Builder
	gauge := func(name, help string, timeOf func(job.Job) time.Time) {
		fmt.Fprintf(&text, "# HELP %s %s\n# TYPE %[1]s gauge\n", name, help)
		for _, j := range jobs {
			t := timeOf(j)
			if t.IsZero() || j.End().Sub(now) > keys.MaxAhead {
				t = time.Unix(0, 0)
			}
			fmt.Fprintf(&text, "%s{lock=\"%s\"} %d\n", name, labelEscaper.Replace(show.Text(j.Name)), t.Unix())
		}
	}
	gauge("locker_job_deadline_timestamp_seconds", "Unix time at which the job becomes late, or 0 if it has only failed or its state is unknown.",
		func(j job.Job) time.Time { return deadline(j, cmp.Or(within, defaultLimit(j))) })
	for _, j := range jobs {
		// Warn in a comment, because cron would mail standard error after every run.
		if j.Denied > 1 {
			text.WriteString("# " + missingPermission(j) + "\n")
		}
	}
	gauge("locker_job_finished_timestamp_seconds", "Unix time of the job's last successful run, or 0 if unknown.", job.Job.End)
	return text.String()
}
