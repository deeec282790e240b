package check

import (
	"fmt"
	"strings"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

var labelEscaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`)

// Metrics returns the time of each job's last success in the Prometheus text format. An unknown
// time is 0, so that an alert on the age fires.
func Metrics(jobs []job.Job) string {
	const name = "locker_job_finished_timestamp_seconds"
	var text strings.Builder
	text.WriteString("# HELP " + name + " Unix time of the job's last successful run, or 0 if unknown.\n# TYPE " + name + " gauge\n")
	for _, j := range jobs {
		// Warn in a comment, because cron would mail standard error after every run.
		if j.Denied > 1 {
			text.WriteString("# " + missingPermission(j) + "\n")
		}
		end := j.End()
		if end.IsZero() || time.Until(end) > keys.MaxAhead {
			end = time.Unix(0, 0)
		}
		fmt.Fprintf(&text, "%s{lock=\"%s\"} %d\n", name, labelEscaper.Replace(show.Text(j.Name)), end.Unix())
	}
	return text.String()
}
