package run

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// runOnce runs a command, unless a run for its tick or a later one has finished. A run without a
// tick is not recorded.
//
// The key and its format are those of locker.Client.Once, so programs and commands can share the
// ticks of a job. Client.Once does not serve a run, which may be a writer, has a place in the
// queue, and does not compare numbers with times.
func (h *held) runOnce(o Options, run func() error) error {
	if o.tick.IsZero() {
		return run()
	}
	if job.IsNumber(o.tick) == job.IsNumber(h.last.Tick) && !o.tick.After(h.last.Tick) {
		if later := o.laterThan(h.last.Tick); later != "" || o.talks() {
			show.Notice("%s was run for %s already%s; to run it again: %s", show.Text(o.names[0]), job.ShowTick(h.last.Tick), later, h.forgetting(o.names[0]))
		}
		return nil
	}
	began := time.Now()
	if ago := began.Sub(h.last.Began); o.every > cli.Duration(time.Hour) && ago < time.Duration(o.every/2) {
		show.Notice("%s has also run %s ago, in the interval before; if that happens each time, begin the intervals of -every at another hour, as with -from 12h", show.Text(o.names[0]), show.Duration(max(ago, 0)))
	}
	if err := run(); err != nil {
		return err
	}
	if err := h.finish(o, began); err != nil {
		return fmt.Errorf("%s has ended, and may run again for this tick: %w", o.argv[0], err)
	}
	return nil
}

// laterThan says that the last finished tick is later than the one of a run. Then the hosts
// disagree about the time, or the ticks begin again, as the number of a week does in January. The
// job would not run for a year.
func (o *Options) laterThan(last time.Time) string {
	switch {
	case !last.After(o.tick):
		return ""
	case job.IsNumber(last) && o.tick.UnixNano() < last.UnixNano()/2:
		return fmt.Sprintf(", which is later than %s; ticks must grow for ever, which the number of a week or a day does not: use -every or a date", job.ShowTick(o.tick))
	case o.every > 0:
		return fmt.Sprintf(", which is later than %s; compare the clocks and time zones of the hosts", job.ShowTick(o.tick))
	}
	return ", which is later than " + job.ShowTick(o.tick)
}

// overdue says that a job whose lock is taken may hang: no run has finished in the interval before.
func (h *held) overdue(ctx context.Context, o Options) string {
	if o.every <= cli.Duration(time.Hour) || errors.Is(ctx.Err(), context.Canceled) { // a short job is often late, and a signal has ended the wait
		return ""
	}
	last, err := state.LastRun(context.Background(), h.Conn, o.names[0])
	before := job.TickOf(o.tick.Add(-time.Nanosecond), time.Duration(o.every), time.Duration(o.from))
	if err != nil || last.Tick.IsZero() || job.IsNumber(last.Tick) || !last.Tick.Before(before) {
		return ""
	}
	return fmt.Sprintf(", and may hang: the last finished run was %s", last)
}

// finish stores the tick of a command that has succeeded. It tries that for as long as the lock
// lasts, because otherwise the job runs again.
func (h *held) finish(o Options, began time.Time) error {
	name, guard := o.names[0], h.reports[0].Guard()
	t := &pb.TxnRequest{
		Compare: []*pb.Compare{keys.Unchanged(string(guard.KeyBytes()), h.reports[0].Token)},
		Success: []*pb.RequestOp{keys.Put(keys.Tick(name), keys.FormatTick(o.tick), 0), keys.Put(keys.Run(name), keys.FormatRun(began, time.Now(), o.value), 0)},
	}
	err, ended := atEnd(h, func() error {
		for {
			r := h.Etcd.CommitAlone(h.Etcd.Within(h.lost), t)
			switch err := r.Err; {
			case errors.Is(err, rpctypes.ErrPermissionDenied) && len(t.Success) > 1: // the user may have permission for the tick only
				t.Success = t.Success[:1]
				continue
			case err == nil && !r.Value.Succeeded:
				return exit.Failure{Status: exit.Lost, Text: "the lock was lost"}
			case err != nil && h.lost.Err() != nil:
				return locker.ErrNoAnswer
			case !errors.Is(err, locker.ErrNoAnswer):
				return err
			}
		}
	})
	if !ended {
		err = locker.ErrNoAnswer
	}
	return h.Explain(err)
}

// finished returns the last finished run of the job, unless its tick cannot be compared with
// others.
func (h *held) finished(ctx context.Context, o Options) (last job.Run, err error) {
	last, err = state.LastRun(ctx, h.Conn, o.names[0])
	if err == nil && time.Until(last.Tick) > keys.MaxAhead {
		err = exit.Failure{Status: exit.Other, Text: fmt.Sprintf("%s was run for %s, which is more than an hour ahead of the clock of this host. "+
			"If this clock is right, another one was wrong, and this command lets the job run again: %s", show.Text(o.names[0]), job.ShowTick(last.Tick), h.forgetting(o.names[0]))}
	}
	return last, err
}

// forgetting returns the command that deletes the last finished tick.
func (h *held) forgetting(job string) string { return h.Command("release -force", keys.Tick(job)) }
