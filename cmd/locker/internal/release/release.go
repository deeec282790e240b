// Package release takes a lock from its holder without letting two holders work at the same time.
package release

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"os/signal"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

const (
	// ending is the time for a holder that knows of its loss to end its work. `locker run` kills
	// its command at once.
	ending = time.Second

	// slow is how long a holder may take to end without a message. `locker run` gives up processes
	// that it cannot kill after 10 s.
	slow = 8 * time.Second

	pollInterval = 200 * time.Millisecond // between two reads of the holder's lease
)

// TakeAway takes a lock from a holder that is still the same, or from all readers that are still
// there. No other client may get the lock before these have noticed the loss. So takeAway
// overwrites their keys under a lease of its own, and deletes them later. If this program is killed
// meanwhile, the lock comes free with that lease. If etcd has no space left, takeAway can only
// delete the keys. Other clients cannot acquire the lock then, unless etcd has one of the versions
// whose quota ignores nested transactions.
func TakeAway(c *connect.Conn, holders []state.Holder) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(c.Timeout))
	defer cancel()
	ttls, longest := map[clientv3.LeaseID]time.Duration{}, time.Duration(0)
	for _, h := range holders {
		id := clientv3.LeaseID(h.Lease)
		if _, known := ttls[id]; known {
			continue
		}
		lease, err := c.Etcd.TimeToLive(ctx, id)
		if err != nil {
			return c.Explain(err)
		}
		ttls[id] = max(0, time.Duration(lease.GrantedTTL)*time.Second) // it is -1 if the lease has just ended
		longest = max(longest, ttls[id])
	}
	own, err := c.Etcd.Grant(ctx, int64((longest+ending+time.Duration(c.Timeout))/time.Second)+1)
	full := errors.Is(err, rpctypes.ErrNoSpace)
	if err != nil && !full {
		return c.Explain(err)
	}
	value := "locker release on " + proc.Name(os.Getpid())
	var gone error
	taken := 0
	for _, h := range holders {
		op := clientv3.OpDelete(h.Name)
		if !full {
			op = clientv3.OpPut(h.Name, value, clientv3.WithLease(own.ID))
		}
		switch err := Change(c, h, op); {
		case err == nil:
			taken++
		case exit.StatusOf(err) == exit.Denied: // other readers may still be there
			gone = err
		default:
			return err
		}
	}
	if taken == 0 {
		return gone
	}
	within := longest + ending
	if terminal.Is(os.Stderr) && !full {
		fmt.Fprintln(os.Stderr, "locker: the lock comes free when its holder has noticed the loss, within", within)
	}
	interrupted := finishFirst(within)
	var noticing sync.WaitGroup
	var stuck atomic.Bool
	for id, ttl := range ttls {
		noticing.Go(func() {
			if awaitEnd(c.Etcd, id, ttl) {
				stuck.Store(true)
			}
		})
	}
	noticing.Wait()
	if stuck.Load() {
		fmt.Fprintln(os.Stderr, "locker: the holder has gone on renewing its lease. If it is a `locker run`, its command may have processes that SIGKILL does not end, and that go on beside the next holder.")
	}
	if !full {
		ctx, cancel = context.WithTimeout(context.Background(), time.Duration(c.Timeout))
		defer cancel()
		if _, err = c.Etcd.Revoke(ctx, own.ID); err != nil && !errors.Is(err, rpctypes.ErrLeaseNotFound) { // deletes the keys
			return c.Explain(err)
		}
	}
	return interrupted()
}

// finishFirst lets this program go on after a signal, because the lock would stay taken for longer
// than the lease of a dead holder. The next signal ends it. interrupted stops that, and returns the
// first signal as an error.
func finishFirst(within time.Duration) (interrupted func() error) {
	signals, done := make(chan os.Signal, 1), make(chan struct{})
	signal.Notify(signals, os.Interrupt, syscall.SIGTERM)
	var err error // guarded by listening
	var listening sync.WaitGroup
	listening.Go(func() {
		select {
		case s := <-signals:
			signal.Stop(signals)
			err = exit.BySignal(s.(syscall.Signal))
			fmt.Fprintln(os.Stderr, "locker: the lock was taken away already, and comes free within", within, "at the latest; the next Ctrl-C leaves it taken for longer")
		case <-done:
			signal.Stop(signals)
		}
	})
	return func() error {
		close(done)
		listening.Wait()
		return err
	}
}

// awaitEnd waits until a holder whose key was overwritten has ended its work. A client reads its
// keys in each third of its TTL, and renews its lease as often. Then it has the time of ending. If
// it does not renew the lease, it may be cut off. Then it has ended its work when the lease
// expires.
//
// A `locker run` gives up its lease when its command has ended. stuck reports that the holder still
// has its lease, or has had it for long.
func awaitEnd(etcd *clientv3.Client, lease clientv3.LeaseID, ttl time.Duration) (stuck bool) {
	ctx, cancel := context.WithTimeout(context.Background(), ttl+ending)
	defer cancel()
	began := time.Now()
	renewed := false
	for last := int64(math.MaxInt64); ctx.Err() == nil && !(renewed && time.Since(began) > ttl/3+ending); {
		resp, err := etcd.TimeToLive(ctx, lease)
		stuck = err == nil || stuck && ctx.Err() != nil
		if err == nil {
			if resp.TTL < 0 && last == 0 { // it has expired
				return false
			} else if resp.TTL < 0 {
				time.Sleep(ending)
				return time.Since(began) > slow
			}
			renewed = renewed || resp.TTL > last
			last = resp.TTL
		}
		select {
		case <-time.After(pollInterval):
		case <-ctx.Done():
		}
	}
	return stuck
}

func NewHolderError(h state.Holder) error {
	return exit.Failure{Status: exit.Denied, Text: fmt.Sprintf("%s has another holder now, and was not touched", show.Text(cmp.Or(h.RWName, h.Name)))}
}

// Change writes the key of a lock if its holder is still the same.
func Change(c *connect.Conn, h state.Holder, op clientv3.Op) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Duration(c.Timeout))
	defer cancel()
	resp, err := c.Etcd.Txn(ctx).If(clientv3.Compare(clientv3.ModRevision(h.Name), "=", h.Token)).Then(op).Commit()
	if err != nil {
		return c.Explain(err)
	}
	if !resp.Succeeded {
		return NewHolderError(h)
	}
	return nil
}
