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
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	jobs = make([]job.Job, len(names))
	syncutil.For(len(names), jobReadConcurrency, func(i int) {
		if ctx.Err() != nil {
			return
		}
		// Starting with two keys costs one denial per job, whichever permissions are missing.
		read, err := readJobs(ctx, c, 2, names[i])
		if exit.StatusOf(err) == exit.NoPermission {
			read, err = readJobs(ctx, c, 1, names[i])
		} else if err == nil && len(names) > 1 { // the batch may have been denied for another job
			if all, errAll := readJobs(ctx, c, keys.RecordKeys, names[i]); exit.StatusOf(errAll) != exit.NoPermission {
				read, err = all, errAll
			}
		}
		if err != nil {
			cancel(err)
			return
		}
		jobs[i] = read[0]
	})
	return jobs, context.Cause(ctx)
}

// readJobs reads the first n keys of each job's record.
func readJobs(ctx context.Context, c *connect.Conn, n int, names ...string) ([]job.Job, error) {
	var all []string
	for _, name := range names {
		all = append(all, keys.OfJob(name)[:n]...)
	}
	kvs, err := c.Etcd.ReadKeys(ctx, all...)
	if err != nil {
		what := fmt.Sprintf("%d jobs", len(names))
		if len(names) == 1 {
			what = show.Text(all[0])
		}
		return nil, fmt.Errorf("read %s: %w", what, c.Explain(err))
	}
	k := Keyspace{KVs: make(map[string]*mvccpb.KeyValue, len(kvs))}
	k.Add(kvs)
	jobs := make([]job.Job, len(names))
	for i, name := range names {
		j, ok := job.Parse(name, k.KVs)
		if !ok {
			return nil, exit.Failure{Status: exit.Other, Text: fmt.Sprintf("key %q does not contain a completed tick: another program uses it", keys.Tick(name))}
		}
		j.Denied = keys.RecordKeys - n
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
	k := Keyspace{Selection{Prefix: prefix}, map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	return k.Jobs(), c.Explain(err)
}
