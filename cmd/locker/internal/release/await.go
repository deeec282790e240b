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
	// revokes its lease. That is twice package guard's killTimeout, because it waits once for the
	// guard and once for the remaining processes.
	killTimeout = 10 * time.Second

	// A holder that takes no longer than minStuck never counts as slow; see [wasSlowToStop].
	minStuck = 7 * time.Second

	// slack allows for the time to stop a command, and for etcd rounding a lease's TTL to seconds.
	slack = 2 * time.Second

	pollInterval = 200 * time.Millisecond // between reads of the holder's lease
)

// checkInterval returns how often a holder checks that it still has its key. It sends keepalives at
// the same interval, on a separate timer.
func checkInterval(ttl time.Duration) time.Duration { return ttl / 3 }

// longestWait returns the time by which a holder has stopped, whatever etcd reports.
func longestWait(ttl time.Duration) time.Duration {
	// If the holder is partitioned just before it checks its key, its last keepalive lets it work
	// for one more TTL.
	untilNoticed := checkInterval(ttl) + ttl
	return untilNoticed.Round(time.Second) + stopGrace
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

	// A keepalive before the key check proves nothing, because the holder may be partitioned right
	// after it. A tracker remembers keepalives, so a fresh one takes over when the check is due.
	var beforeCheck, afterCheck state.Tracker
	var last state.Lifetime // the latest read of the lease while it existed
	for ctx.Err() == nil {
		checkDue := time.Since(began) >= checkInterval(ttl)
		tracker := &beforeCheck
		if checkDue {
			tracker = &afterCheck
		}

		// Ignore errors, because the next read may succeed.
		lifetimes, _ := tracker.Read(ctx, client, key, []int64{lease})
		if current, known := lifetimes[lease]; known {
			gone := current.Granted == 0
			wasExpiring := last.Granted > 0 && last.Left == 0 // under a second was left
			switch {
			case gone && wasExpiring:
				// The lease expired, and the holder's own deadline comes before that.
				return false

			case gone:
				// The lease wasn't seen to run out, so assume that the holder has revoked it. It
				// still gets the usual time to stop working.
				took := time.Since(began)
				time.Sleep(stopGrace)
				return wasSlowToStop(took, ttl, last)

			case current.Renewed && checkDue:
				// The holder reached etcd after its check was due, so assume that it has noticed.
				// Give it time to stop working and revoke its lease.
				slow := wasSlowToStop(time.Since(began), ttl, current)
				time.Sleep(stopGrace)
				granted, _, _ := client.TimeToLive(client.Within(ctx), lease)
				stillLeased := granted > 0 // a failed read at worst omits a warning
				return slow || stillLeased
			}
			last = current
		}

		syncutil.Sleep(ctx, pollInterval)
	}
	return false // after longestWait, even a partitioned holder has stopped
}

// wasSlowToStop reports whether a holder that kept its lease for this long after the overwrite was
// slow to stop. last is the latest read of that lease, and last.Age is the time from the last
// keepalive to that read.
func wasSlowToStop(took, ttl time.Duration, last state.Lifetime) bool {
	// A holder may need a whole interval to notice the loss, because a new holder doesn't watch its
	// key yet and only checks it once per interval. The slack covers stopping its command, and
	// minStuck is the threshold for short TTLs.
	interval := checkInterval(ttl)
	if took > minStuck && took > interval+slack {
		return true
	}

	// Key checks and keepalives roughly coincide, so a holder that stopped close to a keepalive may
	// have only just noticed the loss. That can't be ruled out either if an election has reset the
	// lease, which hides the time of the last keepalive.
	nearKeepalive := last.Age < slack || last.Age > interval-slack
	if last.Reset || nearKeepalive {
		return false
	}

	// No key check was due, so the holder probably noticed the loss immediately, through its watch.
	// It was slow if it took as long as `locker run` waits for processes that it cannot kill.
	// After that wait it revokes its lease, so a longer delay must have another cause.
	return took > killTimeout-pollInterval && took < killTimeout+slack
}
