package locker

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/shard"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// This file contains what a replica does when its group disagrees on the partition count.

// errOutvoted is why a replica leaves if it is in the way of a more common partition count. It
// doesn't match ErrLost, because the callbacks that see it still hold their partitions.
var errOutvoted = errors.New("locker: most replicas have a different number of partitions")

// maxLoggedPartitions keeps a warning about many partitions short.
const maxLoggedPartitions = 100

// count returns this replica's place in the line.
func (r *replica) count() keys.Count {
	return keys.Count{
		Revision: r.countKey.Token,
		Replica:  keys.Replica{Joined: r.membership.Token, Partitions: r.partitions},
	}
}

// agreeOnCount reports whether this replica may work with its partition count. It makes the replica
// leave if it has to yield to another count.
func (r *replica) agreeOnCount(line shard.Line) (mayWork bool) {
	working, standby := line.Split()
	mayWork = slices.Contains(working, r.count())

	disagree := len(standby) > 0
	if disagree && !r.warnedOfCounts {
		r.core.Log().Warn("locker: replicas disagree on the number of partitions",
			"name", r.name, "partitions", r.partitions, "standby", !mayWork)
		r.warnedOfStandby = r.warnedOfStandby || !mayWork
	}
	r.warnedOfCounts = disagree

	if disagree {
		r.recheck.Reset(shard.RecheckInterval) // no event announces that a replica's vote counts
	}
	mustYield := r.vote.MustYield(time.Now(), line, r.count(), r.ttl)
	if mustYield {
		r.leave(errOutvoted)
		return false
	}

	if mayWork && r.warnedOfStandby {
		// This is a warning too, so that it appears in every log that shows the standby's start.
		r.core.Log().Warn("locker: replica is no longer standing by",
			"name", r.name, "partitions", r.partitions)
		r.warnedOfStandby = false
	}
	return mayWork
}

// awaitCallbacks blocks until the callbacks of a replica that has left have returned.
func (r *replica) awaitCallbacks() {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	r.working.Go(func() { r.warnIfHoldingUp(ctx) })
	r.calling.Wait()
}

// warnIfHoldingUp checks after each TTL whether another count is waiting for this replica's
// callbacks. It returns once it has logged that, or ctx is done.
func (r *replica) warnIfHoldingUp(ctx context.Context) {
	hold, _ := r.countKey.acquisition()
	for {
		syncutil.Sleep(ctx, r.ttl)
		if ctx.Err() != nil || !r.core.HeldOrKept(hold) {
			return // no one has to wait for this replica
		}

		isDue := r.isSwitchDue(ctx)
		running := r.runningPartitions()
		if isDue && len(running) > 0 {
			r.core.Log().Warn("locker: callbacks are holding up a change of the number of partitions",
				"name", r.name, "callbacks", len(running),
				"running", running[:min(len(running), maxLoggedPartitions)])
			return
		}
	}
}

// isSwitchDue reports whether another count is waiting, and all replicas ahead of it have left. It
// reads their keys, which this replica no longer follows, and reports false if that fails.
func (r *replica) isSwitchDue(ctx context.Context) bool {
	group := r.prefix + r.name
	all, err := r.core.ReadSlots(ctx, keys.Counts(group), keys.Replicas(group))
	if err != nil {
		return false
	}

	view, line, _ := r.view(all)
	_, standby := line.Split()
	return len(standby) > 0 && len(view.Replicas) == 0
}

// runningPartitions returns, in ascending order, the partitions for which fn is running.
func (r *replica) runningPartitions() (running []int) {
	for partition := range r.calls {
		if r.calls[partition].Load() > 0 {
			running = append(running, partition)
		}
	}
	return running
}
