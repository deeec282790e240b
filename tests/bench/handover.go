package main

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// handover measures the time from the start of a release until the next client holds the lock, with
// two clients taking turns.
func handover() {
	relays := []struct {
		name string
		open func() (pass func(wait time.Duration) time.Duration)
	}{{"put and event", openEvents(false)}, {"transaction and event", openEvents(true)}, {lockWait.name, openLocks(lockWait)}}
	waits := []struct {
		time.Duration
		turns int
	}{{time.Millisecond, 40}, {50 * time.Millisecond, 30}, {250 * time.Millisecond, 10}}
	repeats := 3 // with new clients, because latency depends on which members they connect to
	if *quick {
		repeats = 1
	}
	header("wait and hold", relays[0].name, relays[1].name, relays[2].name, "locker, ratio to the put")
	for _, wait := range waits {
		took := make([][]float64, len(relays)) // in milliseconds
		for range repeats {
			var passes []func(time.Duration) time.Duration
			for _, r := range relays {
				passes = append(passes, r.open())
				passes[len(passes)-1](wait.Duration) // warm-up
			}
			for range wait.turns {
				// Add jitter, so that the turns don't synchronize with etcd's timers.
				time.Sleep(rand.N(100 * time.Millisecond))
				for _, i := range rand.Perm(len(relays)) {
					took[i] = append(took[i], float64(passes[i](wait.Duration))/float64(time.Millisecond))
				}
			}
		}
		cell := func(i int) string { return fmt.Sprintf("%.1f (%.1f)", quantile(took[i], 0.5), quantile(took[i], 0.9)) }
		row(fmt.Sprint(wait.Milliseconds(), " ms"), cell(0), cell(1), cell(2), fmt.Sprintf("%.2f", quantile(took[2], 0.5)/quantile(took[0], 0.5)))
	}
}

var names int

// newName returns a name that no other relay uses.
func newName() string {
	names++
	return fmt.Sprint("bench/handover/", names)
}

func openLocks(w way) func() func(time.Duration) time.Duration {
	return func() func(time.Duration) time.Duration {
		name := newName()
		holder, next := w.open(etcd)(name), w.open(etcd)(name)
		check(holder.acquire())
		return func(wait time.Duration) time.Duration {
			entered := make(chan time.Time)
			go func() {
				check(next.acquire())
				entered <- time.Now()
			}()
			time.Sleep(wait)
			start := time.Now()
			check(holder.release())
			took := (<-entered).Sub(start)
			if took < 0 {
				check(errors.New("two clients hold the lock at the same time"))
			}
			holder, next = next, holder
			return took
		}
	}
}

// A side is one of two etcd clients that notify each other. Each watches its own key.
type side struct {
	cli    *clientv3.Client
	lease  clientv3.LeaseID
	key    string
	events clientv3.WatchChan
}

func openSide() *side {
	s := &side{key: newName()}
	s.cli, s.lease = connect(etcd)
	s.events = s.cli.Watch(ctx, s.key, clientv3.WithCreatedNotify())
	<-s.events
	return s
}

// openEvents returns a baseline in which two etcd clients notify each other with a put, the fastest
// possible path through etcd. If transaction is set, they use a handoff transaction instead, which
// deletes the next client's queue entry and puts the lock under that client's lease.
func openEvents(transaction bool) func() func(time.Duration) time.Duration {
	return func() func(time.Duration) time.Duration {
		from, to, lock := openSide(), openSide(), newName()
		put, err := from.cli.Put(ctx, lock, "bench", clientv3.WithLease(from.lease))
		check(err)
		token := put.Header.Revision
		return func(wait time.Duration) time.Duration {
			entry, err := to.cli.Put(ctx, to.key, "bench", clientv3.WithLease(to.lease))
			check(err)
			<-to.events
			time.Sleep(wait)
			handoff := from.cli.Txn(ctx).If(
				clientv3.Compare(clientv3.ModRevision(lock), "=", token),
				clientv3.Compare(clientv3.LeaseValue(lock), "=", from.lease),
				clientv3.Compare(clientv3.ModRevision(to.key), "=", entry.Header.Revision),
			).Then(clientv3.OpDelete(to.key), clientv3.OpPut(lock, "bench", clientv3.WithLease(to.lease)))
			start := time.Now()
			sent := make(chan error, 1)
			go func() {
				if !transaction {
					_, err := from.cli.Put(ctx, to.key, "bench")
					sent <- err
					return
				}
				resp, err := handoff.Commit()
				if err == nil {
					token = resp.Header.Revision
				}
				sent <- err
			}()
			<-to.events
			took := time.Since(start)
			check(<-sent)
			from, to = to, from
			return took
		}
	}
}
