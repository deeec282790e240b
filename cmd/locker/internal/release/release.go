// Package release force-releases a lock without letting two holders work at the same time.
//
// It overwrites the holder's key, and keeps the lock unavailable until the holder has noticed.
// Every third of its TTL, a holder sends a keepalive and, separately, checks that it still has its
// key: the key check. A `locker run` that has lost its key kills its command and then revokes its
// lease.
//
// A holder's Token is the ModRevision of its key, or 0 if the key doesn't exist. The status
// [exit.Busy] means that the key has changed since it was read, and so was left alone.
package release

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// TakeAway force-releases a lock from its holder, or from all its readers, skipping any that have
// changed since they were read. No other client may acquire the lock before the holders have
// noticed the loss, so TakeAway overwrites their keys under temporary leases, waits, and then
// revokes those leases. If this program is killed meanwhile, the lock is released when they expire.
// holders must not be empty.
//
// TakeAway fails if etcd is out of space. It could only delete the keys, and a waiter could then
// start before the holders have stopped: a writer that has the door needs no further write.
func TakeAway(c *connect.Conn, holders []state.Holder) (err error) {
	ttls := map[int64]time.Duration{}
	maxWait := stopGrace
	for _, id := range state.LeasesOf(holders) {
		ttl, _, err := c.Etcd.TimeToLive(requestLimit(c), id)
		if err != nil {
			return c.Explain(err)
		}
		ttls[id] = ttl
		maxWait = max(maxWait, longestWait(ttl))
	}

	// Until a key is about to change, a signal ends the program and leaves the holders alone.
	restoreSignals := func() error { return nil }
	beforeChange := sync.OnceFunc(func() { restoreSignals = postponeSignals(maxWait) })
	defer func() {
		signalErr := restoreSignals()
		if err == nil {
			err = signalErr
		}
	}()

	tempLeases, err := evictAll(c, holders, maxWait, beforeChange)
	if err != nil {
		return err
	}

	if terminal.Is(os.Stderr) {
		fmt.Fprintln(os.Stderr,
			"locker: waiting for the holder to notice the loss; the lock will be free within", maxWait)
	}
	awaitAll(c, holders[0].Name, ttls) // any key that the user may read will do

	return revokeAll(c, tempLeases) // deletes the keys
}

// requestLimit returns the limit for one request, which no signal cancels.
func requestLimit(c *connect.Conn) etcd.Limit { return c.Etcd.Within(context.Background()) }

// batchSize is how many keys are changed at a time, and how many share a temporary lease. Hundreds
// of concurrent puts can stall etcd, especially under one lease with authentication enabled,
// because each put then checks the permission for every key on that lease.
const batchSize = 16

// evictAll overwrites the keys of the holders that are unchanged since they were read, and returns
// the temporary leases of the new keys. Each key lasts for at least maxWait after it was
// overwritten. If all the holders have changed, evictAll returns a [HolderChangedError]. It calls
// beforeChange just before it changes each batch of keys.
func evictAll(
	c *connect.Conn, holders []state.Holder, maxWait time.Duration, beforeChange func(),
) (tempLeases []int64, err error) {
	// No one renews a temporary lease, so it covers its batch's overwrite and the wait, whose last
	// pause can overrun maxWait by a second. It may expire during later batches, but its holders
	// have stopped by then.
	tempTTL := maxWait + c.Etcd.Timeout + time.Second
	value := "locker release on " + proc.Name(os.Getpid())

	evictedAny := false
	for batch := range slices.Chunk(holders, batchSize) {
		// The tag in the lease's ID tells other clients that no one is working under the lock.
		tempLease, err := c.Etcd.GrantUnrenewed(requestLimit(c), tempTTL, keys.PlaceholderTag)
		if errors.Is(err, rpctypes.ErrNoSpace) {
			return nil, fmt.Errorf("cannot release a running holder's lock while etcd is out of space; "+
				"stop the holder, or clear the NOSPACE alarm first: %w", err)
		}
		if err != nil {
			return nil, c.Explain(err)
		}
		tempLeases = append(tempLeases, tempLease)

		beforeChange()
		changed, err := overwriteAll(c, batch, value, tempLease)
		if err != nil {
			// Keys may be using the leases, so revoking them would free the lock too early.
			return nil, err
		}
		evictedAny = evictedAny || changed
	}

	if !evictedAny {
		revokeAll(c, tempLeases) // no key uses them; if this fails, they expire by themselves
		return nil, HolderChangedError(holders[0])
	}
	return tempLeases, nil
}

// overwriteAll overwrites the key of each holder that is unchanged since it was read, and reports
// whether there was any. The requests run concurrently, so together they take one timeout at most.
func overwriteAll(c *connect.Conn, holders []state.Holder, value string, lease int64) (changed bool, err error) {
	errs := make([]error, len(holders))
	var changing sync.WaitGroup
	for i, h := range holders {
		changing.Go(func() { errs[i] = changeIfUnmodified(c, h, keys.Put(h.Name, value, lease)) })
	}
	changing.Wait()

	for _, err := range errs {
		if exit.StatusOf(err) == exit.Busy {
			continue // this holder has changed, but other readers may remain
		}
		if err != nil {
			return false, err
		}
		changed = true
	}
	return changed, nil
}

// revokeAll revokes the leases, and stops at the first error.
func revokeAll(c *connect.Conn, leases []int64) error {
	for _, lease := range leases {
		if _, err := c.Etcd.Revoke(requestLimit(c), lease); err != nil {
			return c.Explain(err)
		}
	}
	return nil
}

// awaitAll calls [awaitStop] concurrently for each lease in ttls, and warns if a holder is stuck.
// key is any key that the user may read.
func awaitAll(c *connect.Conn, key string, ttls map[int64]time.Duration) {
	var waiting sync.WaitGroup
	var anyStuck atomic.Bool
	for lease, ttl := range ttls {
		waiting.Go(func() {
			stuck := awaitStop(c.Etcd, key, lease, ttl)
			if stuck {
				anyStuck.Store(true)
			}
		})
	}
	waiting.Wait()

	if anyStuck.Load() {
		fmt.Fprintln(os.Stderr, "locker: the previous holder kept renewing its lease, "+
			"and may still be working alongside the next holder; "+
			"renewing is normal for a Go service, but check that its work isn't stuck; "+
			"if it is a `locker run`, some of its processes may have survived SIGKILL")
	}
}

// postponeSignals lets a release finish despite a signal, because exiting early would leave the
// lock held for longer than a dead holder's lease would. maxWait is only for the message. restore
// restores the default handling, and returns the first signal, if any, as an error.
func postponeSignals(maxWait time.Duration) (restore func() error) {
	signals := make(chan os.Signal, 1)
	signal.Notify(signals, syscall.SIGINT, syscall.SIGTERM) // even if ignored at startup
	exit.Notify(signals, syscall.SIGHUP)                    // stays ignored under nohup

	// These signals stay caught until the end. SIGHUP can arrive twice when a terminal closes, and
	// may also kill the program that reads this one's messages, so that a write raises SIGPIPE.
	discarded := make(chan os.Signal, 1)
	exit.Notify(discarded, syscall.SIGHUP, syscall.SIGPIPE)

	done := make(chan struct{})
	var err error // written by the goroutine; read only after listening.Wait
	var listening sync.WaitGroup
	listening.Go(func() {
		select {
		case s := <-signals:
			signal.Stop(signals) // a further SIGINT or SIGTERM kills the program
			err = exit.BySignal(s.(syscall.Signal))
			fmt.Fprintln(os.Stderr, "locker: the release is already in progress and will finish within "+
				maxWait.String()+"; press Ctrl-C again to exit now, which keeps the lock held for longer")
		case <-done:
			signal.Stop(signals)
		}
	})

	return func() error {
		close(done)
		listening.Wait()
		signal.Stop(discarded)
		return err
	}
}

// HolderChangedError returns the error for a lock that was not released because its holder changed.
func HolderChangedError(h state.Holder) error {
	name := cmp.Or(h.RWLock, h.Name)
	return exit.Failure{
		Status: exit.Busy,
		Text:   fmt.Sprintf("%s was not released because its holder has changed", show.Text(name)),
	}
}

// Delete deletes a key without a lease, unless it has changed since it was read. It deletes
// otherKeys along with it, if the user has permission.
func Delete(c *connect.Conn, h state.Holder, otherKeys ...string) error {
	ops := []*pb.RequestOp{keys.Delete(h.Name)}
	for _, key := range otherKeys {
		ops = append(ops, keys.Delete(key))
	}

	err := changeIfUnmodified(c, h, ops...)
	if len(otherKeys) > 0 && exit.StatusOf(err) == exit.NoPermission {
		// etcd denies a transaction as a whole, and the user may still be allowed to delete h.
		return changeIfUnmodified(c, h, ops[0])
	}
	return err
}

// JobRecord lets NAME/.once stand for a job's whole record. That key stores the job's last
// completed tick. Given that key, JobRecord returns the key that shows that the job exists, and the
// record's other keys. It returns any other key unchanged.
func JobRecord(c *connect.Conn, tick state.Holder) (mainKey state.Holder, others []string, err error) {
	name, _ := keys.JobOf(tick.Name)
	if tick.Name != keys.Tick(name) {
		return tick, nil, nil
	}

	record, err := state.JobKeys(context.Background(), c, name)
	if exit.StatusOf(err) == exit.NoPermission {
		return tick, nil, nil // this user's jobs write only the tick
	}
	if err != nil {
		return tick, nil, err
	}
	j, ok := job.Parse(name, record.KVs)
	if !ok || !j.Exists() {
		return tick, nil, nil // another program uses the key, or there is no such job
	}

	// A job that has only failed has no tick, so its status key is the main key. The job may have
	// changed since the caller's read, so both reads must have found no tick.
	mainKey = tick
	if tick.Token == 0 && j.Tick.IsZero() {
		status := record.KVs[keys.Status(name)]
		mainKey = state.Holder{Holder: keys.Holder{
			Name:  keys.Status(name),
			Token: status.ModRevision,
			Lease: status.Lease,
		}}
	}

	for key, kv := range record.KVs {
		if key != mainKey.Name && kv.Lease == 0 { // a key with a lease is not part of a record
			others = append(others, key)
		}
	}
	return mainKey, others, nil
}

// Detached releases a detached lock and hands it off to the first waiter, unless its token has
// changed since it was read. Unlike [TakeAway], it doesn't wait, because no client would notice the
// loss.
func Detached(c *connect.Conn, h state.Holder) error {
	err := c.Locks.Release(context.Background(), h.Name, h.Token)
	if errors.Is(err, locker.ErrLost) {
		return HolderChangedError(h)
	}
	return c.Explain(err)
}

// changeIfUnmodified applies ops unless the holder has changed. The first operation must overwrite
// or delete the holder's key.
func changeIfUnmodified(c *connect.Conn, h state.Holder, ops ...*pb.RequestOp) error {
	result := c.Etcd.CommitAlone(requestLimit(c), &pb.TxnRequest{
		Compare: keys.Written(h.Name, h.Token, h.Lease),
		Success: ops,
		Failure: []*pb.RequestOp{keys.Get(h.Name)},
	})
	if result.Err != nil {
		return c.Explain(result.Err)
	}
	if result.Value.Succeeded {
		return nil
	}

	// The key has changed, but an earlier attempt of the same request may have changed it.
	var alreadyApplied bool
	if put := ops[0].GetRequestPut(); put != nil {
		current := keys.At(result.Value, 0)
		alreadyApplied = current.GetLease() == put.Lease // only this release uses the temporary lease
	} else {
		// A deletion leaves no trace, so assume that an attempt without a response was applied. The
		// holder is gone either way.
		alreadyApplied = result.Pending
	}
	if alreadyApplied {
		return nil
	}
	return HolderChangedError(h)
}
