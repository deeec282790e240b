package release

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	// ending is the time for a holder that knows of its loss to end its work. `locker run` kills
	// its command at once.
	stopGrace = time.Second

	// slow is how long a holder may take to end without a message. `locker run` gives up processes
	// that it cannot kill after 10 s.
	slow = 8 * time.Second

	pollInterval = 200 * time.Millisecond // between two reads of the holder's lease
)

// longestWait returns the time after which a holder has stopped, whatever etcd reports. It checks
// its key within a third of its TTL. If it is partitioned just before that, its last keepalive lets
// it work for one more TTL.
func longestWait(ttl time.Duration) time.Duration {
	return (ttl/3 + ttl).Round(time.Second) + stopGrace
}

// awaitStop blocks until a holder whose key was just overwritten has stopped working. That is the
// case when its lease is gone, or shortly after a keepalive that proves that it reached etcd once
// its check was due. key is any key that the user may read.
//
// `locker run` revokes its lease when its command has exited, so stuck reports that the holder
// still renews the lease, or kept it for a long time.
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
		lifetimes, _ := tracker.Read(ctx, client, key, []int64{lease}) // the next read may succeed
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
