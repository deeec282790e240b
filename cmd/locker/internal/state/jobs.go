package state

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// jobReadConcurrency is how many jobs are read concurrently if they can't be read in batches.
const jobReadConcurrency = 32

// These are the numbers of keys that a user with limited permissions may read from a job's record.
const (
	tickOnly   = 1
	tickAndRun = 2
)

// Job reads one job. If the job has no record, the result's Record is zero.
func Job(ctx context.Context, c *connect.Conn, name string) (job.Job, error) {
	jobs, err := Jobs(ctx, c, name)
	if err != nil {
		return job.Job{Name: name}, err
	}
	return jobs[0], nil
}

// Jobs reads the named jobs in batches, and returns them in the same order. If etcd denies a batch,
// Jobs reads as much of each job's record as the user may.
func Jobs(ctx context.Context, c *connect.Conn, names ...string) ([]job.Job, error) {
	jobs, err := readJobs(ctx, c, keys.RecordKeys, names...)
	if exit.StatusOf(err) != exit.NoPermission {
		return jobs, err
	}

	// Permissions may differ from job to job, so read each one separately.
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	jobs = make([]job.Job, len(names))
	syncutil.For(len(names), jobReadConcurrency, func(i int) {
		if ctx.Err() != nil {
			return
		}
		j, err := readPermitted(ctx, c, names[i], len(names))
		if err != nil {
			cancel(err) // the first error stops the other reads
			return
		}
		jobs[i] = j
	})
	return jobs, context.Cause(ctx)
}

// readPermitted reads as much of a job's record as the user may, after etcd has denied a read of
// batchSize whole records that included this one.
func readPermitted(ctx context.Context, c *connect.Conn, name string, batchSize int) (job.Job, error) {
	// The user may read one, two or all three keys. Starting in the middle costs at most one more
	// denied request, whichever it is.
	partial, err := readJob(ctx, c, tickAndRun, name)
	if exit.StatusOf(err) == exit.NoPermission {
		return readJob(ctx, c, tickOnly, name)
	}
	if err != nil {
		return job.Job{}, err
	}
	if batchSize == 1 {
		return partial, nil // etcd has already denied this job's whole record
	}

	// The batch may have been denied for another job.
	whole, err := readJob(ctx, c, keys.RecordKeys, name)
	if exit.StatusOf(err) == exit.NoPermission {
		return partial, nil
	}
	return whole, err
}

// readJob is [readJobs] for a single job.
func readJob(ctx context.Context, c *connect.Conn, keyCount int, name string) (job.Job, error) {
	jobs, err := readJobs(ctx, c, keyCount, name)
	if err != nil {
		return job.Job{}, err
	}
	return jobs[0], nil
}

// readJobs reads the first keyCount keys of each job's record, and marks the others as denied.
func readJobs(ctx context.Context, c *connect.Conn, keyCount int, names ...string) ([]job.Job, error) {
	var wanted []string
	for _, name := range names {
		wanted = append(wanted, keys.OfJob(name)[:keyCount]...)
	}

	kvs, err := c.Etcd.ReadKeys(ctx, wanted...)
	if err != nil {
		what := fmt.Sprintf("%d jobs", len(names))
		if len(names) == 1 {
			what = show.Text(wanted[0]) // the tick key, which the user needs permission for
		}
		return nil, fmt.Errorf("read %s: %w", what, c.Explain(err))
	}
	found := Keyspace{KVs: make(map[string]*mvccpb.KeyValue, len(kvs))}
	found.Add(kvs)

	jobs := make([]job.Job, len(names))
	for i, name := range names {
		j, ok := job.Parse(name, found.KVs)
		if !ok {
			text := fmt.Sprintf("key %q does not contain a completed tick: another program uses it",
				keys.Tick(name))
			return nil, exit.Failure{Status: exit.Other, Text: text}
		}
		j.NumDeniedKeys = keys.RecordKeys - keyCount
		jobs[i] = j
	}
	return jobs, nil
}

// JobKeys reads the keys of one job's record, for a caller that needs their revisions.
func JobKeys(ctx context.Context, c *connect.Conn, name string) (Keyspace, error) {
	kvs, err := c.Etcd.ReadKeys(ctx, keys.OfJob(name)...)
	k := Keyspace{KVs: map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	return k, c.Explain(err)
}

// JobsUnder returns the jobs whose names begin with prefix, sorted by name.
func JobsUnder(ctx context.Context, c *connect.Conn, prefix string) ([]job.Job, error) {
	kvs, err := c.Etcd.Scan(ctx, prefix, func(key string) etcd.Need {
		if _, isJob := keys.JobOf(key); isJob {
			return etcd.Always
		}
		return etcd.Skip
	})

	k := Keyspace{Selection: Selection{Prefix: prefix}, KVs: map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	return k.Jobs(), c.Explain(err)
}
