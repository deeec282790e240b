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

	// slow is how long a holder may take to stop before it is reported as stuck. It is below the
	// 10 s after which `locker run` gives up on processes that it cannot kill.
	slow = 8 * time.Second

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
// is still renewing the lease, or took a long time to revoke it.
func awaitStop(client *etcd.Client, key string, lease int64, ttl time.Duration) (stuck bool) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), longestWait(ttl))
	defer cancel()
	early, due := new(state.Tracker), new(state.Tracker)
	for expiring := false; ctx.Err() == nil; syncutil.Sleep(ctx, pollInterval) {
		tracker := early
		if time.Since(began) >= ttl/3 {
			tracker = due
		}
		// Ignore errors, because the next read may succeed.
		lifetimes, _ := tracker.Read(ctx, client, key, []int64{lease})
		switch l, known := lifetimes[lease]; {
		case !known:
		case l.Granted == 0 && expiring:
			return false
		case l.Granted == 0:
			time.Sleep(stopGrace)
			return time.Since(began) > slow
		case l.Renewed && tracker == due:
			time.Sleep(stopGrace)
			granted, _, _ := client.TimeToLive(client.Within(ctx), lease)
			return granted > 0
		default:
			expiring = l.Left == 0
		}
	}
	return false
}
