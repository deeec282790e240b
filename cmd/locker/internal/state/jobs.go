package state

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// LastRun returns the last finished run of a job. Its tick is zero if there is none.
func LastRun(ctx context.Context, c *connect.Conn, name string) (r job.Run, err error) {
	r.Job = name
	// In this order: if a run finishes meanwhile, its tick is known without the details, which is
	// better than an old tick.
	tick, details := locker.Holder{Name: job.TickKey(name)}, locker.Holder{Name: job.RunKey(name)}
	if err = AddKey(ctx, c, &details); err == nil || exit.StatusOf(err) == exit.NoPermission {
		err = AddKey(ctx, c, &tick)
	}
	if err != nil {
		return r, fmt.Errorf("read %s: %w", show.Text(tick.Name), err)
	}
	if tick.Token == 0 {
		return r, nil
	}
	if r.Tick, err = time.Parse(time.RFC3339Nano, tick.Value); err != nil || tick.Lease != 0 || job.FormatTick(r.Tick) != tick.Value {
		return r, exit.Failure{Status: exit.Other, Text: fmt.Sprintf("the key %q is not the last finished tick of this job: another program uses it", tick.Name)}
	}
	if details.Token == tick.Token {
		r.AddDetails(details.Value)
	}
	return r, nil
}

// LastRuns returns the last finished run of each job whose name begins with prefix, in the order of
// the names. It reads the names of all keys with the prefix.
func LastRuns(ctx context.Context, c *connect.Conn, prefix string) (runs []job.Run, err error) {
	listing, cancel := context.WithTimeout(ctx, time.Duration(c.Timeout))
	defer cancel()
	resp, err := c.Etcd.Get(listing, prefix, clientv3.WithPrefix(), clientv3.WithKeysOnly())
	if err != nil {
		return nil, c.Explain(err)
	}
	for _, kv := range resp.Kvs {
		name, isTick := strings.CutSuffix(string(kv.Key), job.TickSuffix)
		if !isTick || kv.Lease != 0 {
			continue
		}
		r, err := LastRun(ctx, c, name)
		switch {
		case errors.As(err, new(exit.Failure)) && exit.StatusOf(err) == exit.Other: // another program uses the key
		case err != nil:
			return nil, err
		case !r.Tick.IsZero(): // or else it was deleted meanwhile
			runs = append(runs, r)
		}
	}
	return runs, nil
}
