// Package check evaluates job records and formats the result for Nagios or Prometheus. It sends no
// requests.
package check

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A Status is an exit status from the Monitoring Plugins guidelines.
type Status int

const (
	OK       Status = 0
	Critical Status = 2
	Unknown  Status = 3
)

const (
	// grace is added to a job's interval, because runs vary in length.
	grace = 2 * time.Hour

	// defaultWithin is the shortest default limit, which suits a daily job.
	defaultWithin = 24*time.Hour + grace

	// The status line must fit in the 1,024 bytes that NRPE 2 transmits, so it describes at most
	// maxShown jobs, and names and values are truncated to maxText bytes.
	maxShown = 3
	maxText  = 80
	maxLine  = 1000
)

// Jobs returns the worst status among the jobs, and describes those that need attention. A within
// of 0 selects the default limit. holderOf returns who holds a job's lock, which matters because a
// hung run keeps all other hosts from running the job. It is called only for jobs that are
// described and not OK.
func Jobs(jobs []job.Job, now time.Time, within time.Duration, holderOf func(job string) string) (Status, string) {
	type finding struct {
		name    string
		status  Status
		text    string
		failing bool
	}
	var findings []finding
	longest := time.Duration(0)
	for _, j := range jobs {
		limit := cmp.Or(within, defaultLimit(j))
		longest = max(longest, limit)
		if status, text := judge(j, now, limit); status != OK || j.Failing() != "" || len(jobs) == 1 {
			findings = append(findings, finding{j.Name, status, text, j.Failing() != ""})
		}
	}
	switch {
	case len(jobs) == 0:
		return Unknown, "no jobs found"
	case len(findings) == 0:
		return OK, fmt.Sprintf("%d jobs succeeded in the last %s", len(jobs), show.Duration(longest))
	}
	severity := []Status{Critical, Unknown, OK}
	slices.SortStableFunc(findings, func(a, b finding) int { return slices.Index(severity, a.status) - slices.Index(severity, b.status) })
	var texts []string
	for _, f := range findings[:min(len(findings), maxShown)] {
		if f.status != OK {
			if holder := holderOf(f.name); holder != "" {
				f.text += ", lock held by " + show.Text(shorten(holder, maxText))
			}
		}
		texts = append(texts, f.text)
	}
	text := strings.Join(texts, "; ")
	if len(findings) > maxShown {
		worst, n := findings[0].status, 0
		for _, f := range findings {
			if f.status == worst || worst == Critical && f.failing {
				n++
			}
		}
		text = fmt.Sprintf("%s: %s; and %d more", headline(worst, n, len(jobs)), text, len(findings)-maxShown)
	}
	return findings[0].status, text
}

// headline says how many of the jobs are in the state that the status reports.
func headline(status Status, n, total int) string {
	verb := "are"
	if n == 1 {
		verb = "is"
	}
	state := map[Status]string{OK: "failing but not late yet", Critical: "late or failing", Unknown: "in an unknown state"}[status]
	return fmt.Sprintf("%d of %d jobs %s %s", n, total, verb, state)
}

// defaultLimit returns the default for -within.
func defaultLimit(j job.Job) time.Duration {
	if j.Next.IsZero() {
		return defaultWithin
	}
	return max(defaultWithin, j.Next.Add(grace).Sub(j.Tick))
}

// deadline returns the time after which a job is critical unless it succeeds again. It is zero if
// the job is critical regardless of the time, or if the time of its last success is unknown.
func deadline(j job.Job, within time.Duration) time.Time {
	switch {
	case !j.End().IsZero():
		return j.End().Add(within)
	case !j.HasSucceeded() && j.Failing() == "" && !j.Next.IsZero(): // a new schedule
		return j.Next.Add(grace)
	}
	return time.Time{}
}

// judge returns one job's status and the reason for it.
func judge(j job.Job, now time.Time, within time.Duration) (status Status, text string) {
	j.Name, j.Success.Value = shorten(j.Name, maxText), shorten(j.Success.Value, maxText)
	name, last, end := show.Text(j.Name), j.SuccessPhrase(), j.End()
	switch age, late := now.Sub(end), now.After(deadline(j, within)); {
	case !j.HasSucceeded() && !late:
		status, text = Unknown, fmt.Sprintf("%s has not succeeded yet; its first tick is at %s", name, job.ShowTime(j.Next))
	case !j.HasSucceeded():
		status, text = Critical, fmt.Sprintf("%s has never succeeded", name)
	case end.IsZero():
		status, text = Unknown, fmt.Sprintf("%s last succeeded %s, at an unknown time", name, last)
	case age < -keys.MaxAhead:
		status, text = Unknown, fmt.Sprintf("%s last succeeded %s, which is in the future; check the clocks", name, last)
	case late:
		status, text = Critical, fmt.Sprintf("%s is late: last succeeded %s ago, %s", name, show.Duration(age), last)
	case j.Success.Ended.IsZero():
		status, text = OK, fmt.Sprintf("%s last succeeded %s", name, last)
	default:
		status, text = OK, fmt.Sprintf("%s last succeeded %s ago, %s", name, show.Duration(max(age, 0)), last)
	}
	if failing := j.Failing(); failing != "" {
		text += ", " + failing
	}
	if j.Denied > 0 {
		text += " (" + missingPermission(j) + ")"
	}
	return status, text
}

// missingPermission describes the first key of a job's record that the user may not read, and how
// that affects the result.
func missingPermission(j job.Job) string {
	key := keys.OfJob(j.Name)[keys.RecordKeys-j.Denied]
	effect := "failures are not shown"
	if key == keys.Run(j.Name) {
		effect = "age is measured from the tick"
	}
	return fmt.Sprintf("no permission to read %s, so %s; grant access to the prefix %s", show.Text(key), effect, show.Text(keys.Tick(j.Name)))
}

// Line returns the status line that the plugin prints. It escapes vertical bars, because Nagios
// treats anything after one as performance data.
func Line(status Status, text string) string {
	word := map[Status]string{OK: "OK", Critical: "CRITICAL", Unknown: "UNKNOWN"}[status]
	return shorten(word+": "+strings.NewReplacer("|", `\x7c`, "\n", " ").Replace(text), maxLine)
}

// shorten truncates text to at most limit bytes, without splitting a character.
func shorten(text string, limit int) string {
	if len(text) <= limit {
		return text
	}

	end := limit - len("...")
	for end > 0 && !utf8.RuneStart(text[end]) {
		end--
	}
	return text[:end] + "..."
}
