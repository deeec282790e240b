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
)

// LastRun returns the last finished run of a job. Its tick is zero if there is none.
func LastRun(ctx context.Context, c *connect.Conn, name string) (job.Run, error) {
	tick, details := keys.Tick(name), keys.Run(name)
	kvs, err := c.Etcd.ReadKeys(ctx, tick, details)
	if exit.StatusOf(err) == exit.NoPermission { // the tick alone is enough
		kvs, err = c.Etcd.ReadKeys(ctx, tick)
	}
	if err != nil {
		return job.Run{Job: name}, fmt.Errorf("read %s: %w", show.Text(tick), c.Explain(err))
	}
	k := Keyspace{KVs: map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	r, ok := job.ParseRun(name, k.KVs[tick], k.KVs[details])
	if !ok {
		return r, exit.Failure{Status: exit.Other, Text: fmt.Sprintf("the key %q is not the last finished tick of this job: another program uses it", tick)}
	}
	return r, nil
}

// LastRuns returns the last finished run of each job whose name begins with prefix, sorted by name.
func LastRuns(ctx context.Context, c *connect.Conn, prefix string) ([]job.Run, error) {
	kvs, err := c.Etcd.Scan(ctx, prefix, func(key string) etcd.Need {
		if _, isJob := keys.JobOf(key); isJob {
			return etcd.Always
		}
		return etcd.Skip
	})
	k := Keyspace{Selection{Prefix: prefix}, map[string]*mvccpb.KeyValue{}}
	k.Add(kvs)
	return k.Runs(), c.Explain(err)
}
