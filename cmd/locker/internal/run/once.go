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

// errCutShort is the failure of a run whose command succeeded but left background jobs running.
var errCutShort = errors.New("its background jobs had to be terminated, so the run counts as failed (use -leave-running if they need not finish)")

// runOnce calls run, unless the job has already completed this tick or a later one. Nothing is
// recorded for a run without a tick.
//
// The record is the same one that locker.Client.Once writes, so Go programs and the CLI can share a
// job. The CLI can't use Client.Once itself, because a run may hold a write lock, waits in the
// queue, and doesn't compare numeric ticks with times.
func (h *held) runOnce(o Options, run func() error) error {
	if o.tick.IsZero() {
		return run()
	}
	if o.isComplete(h.job) {
		h.explainSkip(o)
		return nil
	}
	began := time.Now()
	if ago := began.Sub(h.job.Success.Began); o.every > cli.Duration(time.Hour) && ago < time.Duration(o.every/2) {
		show.Notice("%s also ran %s ago, in the previous interval; if this happens every time, shift the -every intervals, for example with -from 12h", show.Text(o.names[0]), show.Duration(max(ago, 0)))
	}
	if err := run(); err != nil {
		return h.recordFailure(o, err)
	}
	success := h.job.Succeed(keys.Success{Tick: o.tick, Began: began, Ended: time.Now(), Value: o.value}, o.nextTick(h.job))
	if err := h.recordCompletion(success); err != nil {
		return fmt.Errorf("%s succeeded, but the tick may not have been recorded, so it may run again: %w", o.argv[0], err)
	}
	return nil
}

// recordFailure records a run that failed with err, and returns the error to report.
func (h *held) recordFailure(o Options, err error) error {
	// After a signal, recording the failure counts toward cleanupTimeout.
	h.hurry = h.hurry || exit.StatusOf(err) > exit.Signal
	failure := h.job.Fail(keys.Attempt{Tick: o.tick, Ended: time.Now(), Outcome: keys.Failed})
	switch {
	// Every retry would repeat the command's work and leave the same processes behind, so skip the
	// tick, as Schedule does after a panic. Never skip after a signal, which may be the cause, or
	// for a numeric tick, because rerunning a failed pipeline must not pass without doing anything.
	case errors.Is(err, errCutShort) && !h.hurry && !job.IsNumber(o.tick):
		if unrecorded := h.recordCompletion(failure.Skip(o.nextTick(h.job))); unrecorded != nil {
			return fmt.Errorf("%w; the tick may not have been recorded, so it may run again: %w", err, unrecorded)
		}
		return fmt.Errorf("%w; this tick will not be retried", err)
	case isLockLoss(err): // only the holder may write the record
	default:
		// Only monitoring needs this record, so it gets one attempt and its error is ignored.
		runCleanup(h, func() error { return h.record(failure) })
	}
	return err
}

// isLockLoss reports whether a run failed because it lost a lock. A command may exit with the same
// status by itself, but that error has no message.
func isLockLoss(err error) bool { return exit.StatusOf(err) == exit.Lost && exit.HasMessage(err) }

// isComplete reports whether a job has completed this run's tick or a later one. Numeric ticks and
// times are not comparable, so neither completes the other.
func (o *Options) isComplete(j job.Job) bool {
	return job.IsNumber(o.tick) == job.IsNumber(j.Tick) && !o.tick.After(j.Tick)
}

// explainSkip reports that the tick is complete, if the user asked for progress or the skip may be
// a mistake.
func (h *held) explainSkip(o Options) {
	later, flag := o.laterTickNote(h.job.Tick), "-once"
	if later == "" && !o.isVerbose() {
		return
	}
	if o.every > 0 {
		flag = "-every"
	}
	if o.from > 0 {
		flag += " and -from"
	}
	advice := "to run it again, omit " + flag
	// Time catches up with a late date, but a number that is too high blocks the job indefinitely.
	if later != "" && job.IsNumber(o.tick) {
		advice += "; if the recorded tick is wrong, forget the job: " + h.resetCommand(o.names[0])
	}
	ran := "already ran"
	if a := h.job.Attempt; a.Tick.Equal(h.job.Tick) && a.Outcome != keys.Succeeded {
		ran += " and failed"
	}
	show.Notice("%s %s for tick %s%s; %s", show.Text(o.names[0]), ran, job.ShowTick(h.job.Tick), later, advice)
}

// laterTickNote returns text for a message if the last completed tick is later than this run's, and ""
// otherwise. That happens if the hosts disagree about the time, or if the ticks wrap around, as
// week numbers do in January, which would keep the job from running for a year.
func (o *Options) laterTickNote(last time.Time) string {
	switch {
	case !last.After(o.tick):
		return ""
	case job.IsNumber(last) && o.tick.UnixNano() < last.UnixNano()/2:
		return fmt.Sprintf(", which is later than %s; ticks must always increase, so use -every or a date instead of a week or day number", job.ShowTick(o.tick))
	case o.every > 0:
		return fmt.Sprintf(", which is later than %s; check that the clocks and time zones of all hosts agree", job.ShowTick(o.tick))
	}
	return ", which is later than " + job.ShowTick(o.tick)
}

// overdue describes the job's last success if no run finished in the previous interval, and returns
// "" otherwise.
func (h *held) overdue(ctx context.Context, o Options) string {
	// Skip frequent jobs, which are often late, and waits that a signal interrupted.
	if o.every <= cli.Duration(time.Hour) || errors.Is(ctx.Err(), context.Canceled) {
		return ""
	}
	last, err := state.Job(context.Background(), h.Conn, o.names[0])
	before := job.TickOf(o.tick.Add(-time.Nanosecond), time.Duration(o.every), time.Duration(o.from))
	if err != nil || !last.HasSucceeded() || job.IsNumber(last.Tick) || !last.Tick.Before(before) {
		return ""
	}
	return last.SuccessPhrase()
}

// nextTick returns the tick that follows this run's, or zero if it is unknown.
func (o *Options) nextTick(j job.Job) time.Time {
	switch every := time.Duration(o.every); {
	case every > 0:
		// Aim for the middle of the next interval, because not all local days have 24 hours.
		return job.TickOf(o.tick.Add(every+every/2), every, time.Duration(o.from))
	case job.IsNumber(o.tick):
		return time.Time{}
	}
	return j.Next // a Schedule of the same job still expects its next tick
}

// recordCompletion stores an update that completes the tick. It retries for as long as the lock is held,
// because otherwise the job would run again.
func (h *held) recordCompletion(u keys.Update) error {
	err, ended := runCleanup(h, func() error {
		for {
			if err := h.record(u); !errors.Is(err, locker.ErrNoAnswer) || h.lost.Err() != nil {
				return err
			}
		}
	})
	if !ended {
		err = locker.ErrNoAnswer
	}
	return h.Explain(err)
}

// record stores as much of an update as the user may write, provided that the lock is still held.
func (h *held) record(u keys.Update) error {
	guard := h.reports[0].Guard()
	held := []*pb.Compare{keys.Unchanged(string(guard.KeyBytes()), h.reports[0].Token)}
	for n := keys.RecordKeys - h.job.Denied; ; n-- {
		puts := u.Puts(h.job.Name, n)
		if len(puts) == 0 {
			return nil
		}
		switch r := h.Etcd.CommitAlone(h.Etcd.Within(h.lost), &pb.TxnRequest{Compare: held, Success: puts}); {
		case errors.Is(r.Err, rpctypes.ErrPermissionDenied) && n > 1:
		case r.Err == nil && !r.Value.Succeeded:
			return exit.Failure{Status: exit.Lost, Text: "the lock was lost"}
		case r.Err != nil && h.lost.Err() != nil:
			return locker.ErrNoAnswer
		default:
			return r.Err
		}
	}
}

// readJob reads the job's record, and rejects a tick that is too far in the future.
func (h *held) readJob(ctx context.Context, o Options) (last job.Job, err error) {
	last, err = state.Job(ctx, h.Conn, o.names[0])
	if err == nil && time.Until(last.Tick) > keys.MaxAhead {
		err = exit.Failure{Status: exit.Other, Text: fmt.Sprintf("%s already ran for tick %s, which is more than an hour ahead of this host's clock; "+
			"if this clock is correct, the tick came from a wrong clock; to let the job run again: %s", show.Text(o.names[0]), job.ShowTick(last.Tick), h.resetCommand(o.names[0]))}
	}
	return last, err
}

// resetCommand returns the command line that deletes a job's record.
func (h *held) resetCommand(job string) string { return h.Command("release -force", keys.Tick(job)) }
