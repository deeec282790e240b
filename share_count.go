package locker

import (
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/shard"
)

// This file contains what a replica does when its group disagrees on the partition count.

// errOutvoted is why a replica leaves if it is in the way of a more common partition count. It
// doesn't match ErrLost, because the callbacks that see it still hold their partitions.
var errOutvoted = errors.New("locker: most replicas have a different number of partitions")

// agreeOnCount reports whether this replica may work with its partition count. It makes the replica
// leave if it has to yield to another count.
func (r *replica) agreeOnCount(line shard.Line) (mayWork bool) {
	self := keys.Count{
		Revision: r.countKey.Token,
		Replica:  keys.Replica{Joined: r.membership.Token, Partitions: r.partitions},
	}
	working, standby := line.Split()
	mayWork = slices.Contains(working, self)

	disagree := len(standby) > 0
	if disagree && !r.warnedOfCounts {
		r.core.Log().Warn("locker: replicas disagree on the number of partitions",
			"name", r.name, "partitions", r.partitions, "standby", !mayWork)
	}
	r.warnedOfCounts = disagree

	if len(standby) > 0 {
		r.recheck.Reset(shard.RecheckInterval) // no event announces that a replica's vote counts
	}
	mustYield := r.vote.MustYield(time.Now(), line, self, r.ttl)
	if mustYield {
		r.leave(errOutvoted)
		return false
	}
	return mayWork
}
