package check

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/internal/keys"
)

func TestMain(m *testing.M) {
	time.Local = time.UTC
	os.Exit(m.Run())
}

var (
	now = time.Date(2026, 2, 1, 2, 20, 0, 0, time.UTC)
	day = time.Date(2026, 1, 31, 0, 0, 0, 0, time.UTC)
)

// ended returns the record of a job whose last run succeeded at t.
func ended(t time.Time) keys.Record {
	return keys.Record{Tick: day, Success: keys.Success{Tick: day, Began: t, Ended: t, Value: "db-2:47"}}
}

// tickOnly returns the record of a job that has stored nothing but its tick.
func tickOnly(tick time.Time) keys.Record {
	return keys.Record{Tick: tick, Success: keys.Success{Tick: tick}}
}

// failed returns the record after an attempt that ended an hour ago with the given outcome.
func failed(r keys.Record, outcome keys.Outcome) keys.Record {
	return r.Fail(keys.Attempt{Tick: now, Ended: now.Add(-time.Hour), Outcome: outcome}).Record
}

// unfinished returns the record after n runs without a result. The last began ten minutes ago.
func unfinished(r keys.Record, n int) keys.Record {
	for range n {
		r = r.Begin(now, now.Add(-10*time.Minute)).Record
	}
	return r
}

// free looks up a lock's holder, and never finds one.
func free(string) string { return "" }

// statusLine returns what check prints for the jobs now, with the default limit and no lock held.
func statusLine(jobs ...job.Job) string {
	return Line(Jobs(jobs, now, 0 /* within */, free))
}

func TestJobs_One(t *testing.T) {
	started := keys.Record{Tick: day, Next: now.Add(time.Hour)}
	for want, record := range map[string]keys.Record{
		"OK: db last succeeded 23h ago, at 2026-01-31 02:31 by db-2:47":                                       ended(day.Add(151 * time.Minute)),
		"OK: db last succeeded 0s ago, at 2026-02-01 02:21 by db-2:47":                                        ended(now.Add(time.Minute)), // clock skew
		"CRITICAL: db is late: last succeeded 27h ago, at 2026-01-30 23:20 by db-2:47":                        ended(now.Add(-27 * time.Hour)),
		"UNKNOWN: db last succeeded at 2027-02-01 02:20 by db-2:47, which is in the future; check the clocks": ended(now.AddDate(1, 0, 0)),
		"CRITICAL: db is late: last succeeded 26h ago, for tick 2026-01-31T00:00:00Z":                         tickOnly(day),
		"OK: db last succeeded for tick 2026-02-01T00:00:00Z":                                                 tickOnly(day.AddDate(0, 0, 1)),
		"UNKNOWN: db last succeeded for tick 52, at an unknown time":                                          tickOnly(time.Unix(0, 52)),
		"UNKNOWN: db has not succeeded yet; its first tick is at 2026-02-01 03:20":                            started,
		"UNKNOWN: db has not succeeded yet; its first tick is at 2026-02-01 01:20":                            {Tick: day, Next: now.Add(-time.Hour)}, // may still be running
		"CRITICAL: db has never succeeded":                                                                    {Tick: day, Next: now.Add(-3 * time.Hour)},
		"CRITICAL: db has never succeeded, failing since 2026-02-01 01:20 (panic)":                            failed(started, keys.Panicked),
		"OK: db last succeeded 5h ago, at 2026-01-31 21:20 by db-2:47, failing since 2026-02-01 01:20":        failed(ended(now.Add(-5*time.Hour)), keys.Failed),
	} {
		require.Equal(t, want, statusLine(job.Job{Name: "db", Record: record}))
	}

	require.Equal(t, `CRITICAL: "a\nb\x7c" has never succeeded`, statusLine(job.Job{Name: "a\nb|"}))
}

// Three unfinished runs make a job failing, which is critical only if it is late or new.
func TestJobs_Unfinished(t *testing.T) {
	const (
		success = "db last succeeded 5h ago, at 2026-01-31 21:20 by db-2:47"
		runs    = ", 3 unfinished runs (the last began at 2026-02-01 02:10)"
	)
	recent := ended(now.Add(-5 * time.Hour))
	for want, record := range map[string]keys.Record{
		"OK: " + success: recent,
		"OK: " + success + ", failing since 2026-02-01 01:20":                          failed(recent, keys.Failed),
		"CRITICAL: db is late: last succeeded 27h ago, at 2026-01-30 23:20 by db-2:47": ended(now.Add(-27 * time.Hour)),
		"CRITICAL: db has never succeeded":                                             {Tick: day, Next: now.Add(-time.Hour)},
	} {
		require.Equal(t, want+runs, statusLine(job.Job{Name: "db", Record: unfinished(record, 3)}))

		// A run in progress is no sign of trouble, and neither is the retry after one crash.
		before := []job.Job{{Name: "db", Record: record}}
		for _, n := range []int{1, 2} {
			running := []job.Job{{Name: "db", Record: unfinished(record, n)}}
			require.Equal(t, statusLine(before...), statusLine(running...))
			require.Equal(t, Metrics(before, now, 0), Metrics(running, now, 0))
		}
	}

	good := job.Job{Name: "good", Record: recent}
	crashing := job.Job{Name: "db", Record: unfinished(recent, 3)}
	require.Equal(t, "OK: "+success+runs, statusLine(good, crashing))
}

// By default, a job may take its recorded interval plus 2h. A frequent job gets a second interval,
// up to 26h in total, which is also the limit if no interval is recorded.
func TestJobs_DefaultLimit(t *testing.T) {
	const month = 30 * 24 * time.Hour
	for _, c := range []struct {
		interval, within, age time.Duration
		want                  Status
	}{
		{month, 0, month + time.Hour, OK},
		{month, 0, month + 3*time.Hour, Critical},
		{month, 26 * time.Hour, 27 * time.Hour, Critical},
		{24 * time.Hour, 0, 26 * time.Hour, OK},
		{24 * time.Hour, 0, 26*time.Hour + time.Second, Critical},
		{18 * time.Hour, 0, 26 * time.Hour, OK},
		{18 * time.Hour, 0, 26*time.Hour + time.Second, Critical},
		{time.Hour, 0, 4 * time.Hour, OK},
		{time.Hour, 0, 4*time.Hour + time.Second, Critical},
		{time.Hour, 26 * time.Hour, 25 * time.Hour, OK},
		{time.Minute, 0, 122 * time.Minute, OK},
		{time.Minute, 0, 123 * time.Minute, Critical},
		{0, 0, 26 * time.Hour, OK},
		{0, 0, 26*time.Hour + time.Second, Critical},
	} {
		record := ended(day)
		record.Next = day.Add(c.interval)

		status, _ := Jobs([]job.Job{{Name: "db", Record: record}}, day.Add(c.age), c.within, free)
		require.Equal(t, c.want, status, c)
	}
}

// A new job whose first run hangs or never starts is late 2h after its first tick, or after a
// shorter limit.
func TestJobs_NewJobLimit(t *testing.T) {
	started := keys.Record{Tick: day, Next: now}
	for within, limit := range map[time.Duration]time.Duration{
		0:                2 * time.Hour,
		6 * time.Hour:    2 * time.Hour,
		10 * time.Minute: 10 * time.Minute,
	} {
		for _, record := range []keys.Record{started, unfinished(started, 1)} {
			jobs := []job.Job{{Name: "db", Record: record}}
			deadline := now.Add(limit)

			status, _ := Jobs(jobs, deadline, within, free)
			require.Equal(t, Unknown, status, within)
			status, _ = Jobs(jobs, deadline.Add(time.Second), within, free)
			require.Equal(t, Critical, status, within)
			require.Contains(t, Metrics(jobs, now, within), fmt.Sprintf(`{lock="db"} %d`, deadline.Unix()))
		}
	}
}

// Each panic completes a tick, but the age still counts from the last success.
func TestJobs_AlwaysPanics(t *testing.T) {
	record := ended(day)
	for month := range 3 {
		tick := day.AddDate(0, month+1, 0)
		attempt := keys.Attempt{Tick: tick, Ended: tick, Outcome: keys.Panicked}
		record = record.Fail(attempt).Skip(tick.AddDate(0, 1, 0)).Record
	}

	status, _ := Jobs([]job.Job{{Name: "db", Record: record}}, record.Tick, 0, free)
	require.Equal(t, Critical, status)
}

func TestJobs_Several(t *testing.T) {
	good := job.Job{Name: "good", Record: ended(now)}
	require.Equal(t, "OK: 2 jobs succeeded in the last 26h", statusLine(good, good))

	jobs := []job.Job{good, {Name: "failing", Record: failed(ended(now), keys.Failed)}}
	require.Regexp(t, "^OK: failing .* failing since", statusLine(jobs...))

	jobs = append(jobs, job.Job{Name: "number", Record: tickOnly(time.Unix(0, 1))})
	require.Regexp(t, "^UNKNOWN: number .*; failing ", statusLine(jobs...))

	jobs = append(jobs, job.Job{Name: "late"})
	require.Regexp(t, "^CRITICAL: late has never succeeded.*; number .*; failing ", statusLine(jobs...))
}

// However many jobs are late, the line stays short and only a few holders are read.
func TestJobs_ManyLate(t *testing.T) {
	for _, long := range []string{"", strings.Repeat("é", 5000), strings.Repeat("\x00|", 5000)} {
		jobs := []job.Job{{Name: "good", Record: ended(now)}}
		for i := range 1000 {
			record := unfinished(failed(ended(now.AddDate(0, 0, -9)), keys.Panicked), 3)
			record.Success.Value += long
			jobs = append(jobs, job.Job{Name: fmt.Sprint("job", i, long), Record: record})
		}

		reads := 0
		holderOf := func(string) string {
			reads++
			return "db-3" + long
		}
		line := Line(Jobs(jobs, now, 0, holderOf))

		require.Regexp(t, `^CRITICAL: 1000 of 1001 jobs are late or failing: "?job0`, line)
		require.LessOrEqual(t, len(line), 1000)
		require.True(t, utf8.ValidString(line))
		require.Equal(t, 3, reads)
		if long == "" {
			require.True(t, strings.HasSuffix(line, ", lock held by db-3; and 997 more"), line)
		}
	}
}

func TestJobs_MissingPermission(t *testing.T) {
	j := job.Job{Name: "db", Record: tickOnly(day), NumDeniedKeys: 2}
	const says = "no permission to read db/.once/run, so age is measured from the tick; grant access to the prefix db/.once"
	require.Contains(t, statusLine(j), says)
	require.Contains(t, Metrics([]job.Job{j}, now, 0), "\n# "+says+"\n")

	j.NumDeniedKeys = 1
	require.Contains(t, statusLine(j), "no permission to read db/.once/status")
}

// The headline counts the jobs that are in the state that the status reports.
func TestJobs_Headline(t *testing.T) {
	failing := job.Job{Record: failed(ended(now), keys.Failed)}
	unknown := job.Job{Record: tickOnly(time.Unix(0, 1))}
	crashing := job.Job{Record: unfinished(ended(now), 3)}
	late := job.Job{}
	for want, jobs := range map[string][]job.Job{
		"OK: 4 of 4 jobs are failing but not late yet: ": {failing, failing, failing, failing},
		"UNKNOWN: 1 of 4 jobs is in an unknown state: ":  {failing, failing, failing, unknown},
		"CRITICAL: 2 of 4 jobs are late or failing: ":    {unknown, unknown, failing, late},
		"CRITICAL: 3 of 4 jobs are late or failing: ":    {unknown, crashing, failing, late},
	} {
		require.Regexp(t, "^"+want+".*; and 1 more$", statusLine(jobs...))
	}
}

// Names are escaped, and an unknown time is 0 so that it raises an alert. The help texts must stay
// as they are; see [gauge].
func TestMetrics(t *testing.T) {
	jobs := []job.Job{
		{Name: "db", Record: ended(day.Add(151 * time.Minute))},
		{Name: "a\"b\n"},
		{Name: "number", Record: tickOnly(time.Unix(0, 52))},
		{Name: "started", Tick: day},
		{Name: "wrong clock", Record: ended(now.AddDate(1, 0, 0))},
	}

	require.Equal(t, `# HELP locker_job_deadline_timestamp_seconds Unix time at which the job becomes late, or 0 if it has only failed or crashed, or its state is unknown.
# TYPE locker_job_deadline_timestamp_seconds gauge
locker_job_deadline_timestamp_seconds{lock="db"} 1769920260
locker_job_deadline_timestamp_seconds{lock="\"a\\\"b\\n\""} 0
locker_job_deadline_timestamp_seconds{lock="number"} 0
locker_job_deadline_timestamp_seconds{lock="started"} 0
locker_job_deadline_timestamp_seconds{lock="wrong clock"} 0
# HELP locker_job_finished_timestamp_seconds Unix time of the job's last successful run, or 0 if unknown.
# TYPE locker_job_finished_timestamp_seconds gauge
locker_job_finished_timestamp_seconds{lock="db"} 1769826660
locker_job_finished_timestamp_seconds{lock="\"a\\\"b\\n\""} 0
locker_job_finished_timestamp_seconds{lock="number"} 0
locker_job_finished_timestamp_seconds{lock="started"} 0
locker_job_finished_timestamp_seconds{lock="wrong clock"} 0
`, Metrics(jobs, now, 0))
}

// The documented alert, time() > deadline, fires exactly when the check is critical.
func TestMetrics_AgreeWithStatus(t *testing.T) {
	started := keys.Record{Tick: now, Next: now.Add(12 * time.Hour)}
	weekly := ended(now)
	weekly.Next = day.AddDate(0, 0, 7)

	for _, record := range []keys.Record{
		{},
		ended(now),
		weekly,
		tickOnly(day),
		started,
		failed(started, keys.Failed),
		failed(ended(now), keys.Failed),
		unfinished(started, 3),
		unfinished(ended(now), 3),
	} {
		for _, within := range []time.Duration{0, 3 * time.Hour, 100 * time.Hour} {
			jobs := []job.Job{{Name: "db", Record: record}}
			var deadline int64
			_, sample, _ := strings.Cut(Metrics(jobs, now, within), `locker_job_deadline_timestamp_seconds{lock="db"}`)
			_, err := fmt.Sscan(sample, &deadline)
			require.NoError(t, err)

			for at := now; at.Before(now.AddDate(0, 0, 8)); at = at.Add(20 * time.Minute) {
				status, text := Jobs(jobs, at, within, free)
				require.Equal(t, status == Critical, at.Unix() > deadline, text)
			}
		}
	}
}
