package release

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	// stopGrace is how long a holder gets to stop working once it has noticed the loss. `locker
	// run` kills its command immediately.
	stopGrace = time.Second

	// killTimeout is how long `locker run` waits for processes that it cannot kill before it
	// revokes its lease.
	killTimeout = 10 * time.Second

	// A holder that takes no longer than minStuck is never reported as stuck.
	minStuck = 7 * time.Second

	// slack allows for the time to stop a command, and for etcd rounding a lease's TTL to seconds.
	slack = 2 * time.Second

	pollInterval = 200 * time.Millisecond // between reads of the holder's lease
)

// longestWait returns the time by which a holder has stopped, whatever etcd reports. A holder
// checks its key within a third of its TTL, and if it is partitioned just before that check, its
// last keepalive lets it work for one more TTL.
func longestWait(ttl time.Duration) time.Duration {
	return (ttl/3 + ttl).Round(time.Second) + stopGrace
}

// awaitStop blocks until a holder whose key was just overwritten has stopped working. That is the
// case once its lease is gone, or shortly after a keepalive shows that the holder could still reach
// etcd when its key check was due. key is any key that the user may read.
//
// `locker run` revokes its lease as soon as its command has exited, so stuck is true if the holder
// is still renewing the lease, or revoked it late.
func awaitStop(client *etcd.Client, key string, lease int64, ttl time.Duration) (stuck bool) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), longestWait(ttl))
	defer cancel()
	early, due := new(state.Tracker), new(state.Tracker)
	var last state.Lifetime // the latest read of the lease while it existed
	for ; ctx.Err() == nil; syncutil.Sleep(ctx, pollInterval) {
		tracker := early
		if time.Since(began) >= ttl/3 {
			tracker = due
		}
		// Ignore errors, because the next read may succeed.
		lifetimes, _ := tracker.Read(ctx, client, key, []int64{lease})
		switch l, known := lifetimes[lease]; {
		case !known:
		case l.Granted == 0 && last.Granted > 0 && last.Left == 0: // the lease expired
			return false
		case l.Granted == 0:
			took := time.Since(began)
			time.Sleep(stopGrace)
			return isLate(took, ttl, last)
		case l.Renewed && tracker == due:
			late := isLate(time.Since(began), ttl, l)
			time.Sleep(stopGrace)
			granted, _, _ := client.TimeToLive(client.Within(ctx), lease)
			return late || granted > 0
		default:
			last = l
		}
	}
	return false
}

// isLate reports whether a holder that kept its lease for this long after the overwrite was slow to
// stop. last is the latest read of that lease.
//
// A holder may need a third of its TTL to notice the loss, because a new holder doesn't watch its
// key yet and only checks it with each keepalive. An earlier revocation is late only if its timing
// matches giveUp and no such check explains it.
func isLate(took, ttl time.Duration, last state.Lifetime) bool {
	if took > max(minStuck, ttl/3+slack) {
		return true
	}
	checking := last.Reset || last.Age < slack || last.Age > ttl/3-slack
	return !checking && took > killTimeout-pollInterval && took < killTimeout+slack
}
