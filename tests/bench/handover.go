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
	const put, transaction, handoff = 0, 1, 2
	relays := []func() relay{
		put:         func() relay { return openEvents(false /* transaction */) },
		transaction: func() relay { return openEvents(true /* transaction */) },
		handoff:     func() relay { return openLocks(lockWait) },
	}
	summary := func(took []float64) string { return fmt.Sprintf("%.1f (%.1f)", median(took), quantile(took, 0.9)) }

	header("wait and hold", "put and event", "transaction and event", lockWait.name, "locker, ratio to the put")
	for _, c := range []struct {
		wait  time.Duration
		turns int
	}{
		{time.Millisecond, 40},
		{50 * time.Millisecond, 30},
		{250 * time.Millisecond, 10},
	} {
		took := timeRelays(relays, c.wait, c.turns)
		ratio := median(took[handoff]) / median(took[put])
		row(fmt.Sprint(c.wait.Milliseconds(), " ms"),
			summary(took[put]), summary(took[transaction]), summary(took[handoff]), cell(ratio, 2))
	}
}

// A relay has two clients that take turns. Each call lets the next client wait for the given time,
// passes the turn to it, and returns how long the passing took.
type relay func(wait time.Duration) (took time.Duration)

// timeRelays opens relays and runs them in random order. It returns each one's times, in ms.
func timeRelays(openers []func() relay, wait time.Duration, turns int) [][]float64 {
	took := make([][]float64, len(openers))

	// Repeat with new clients, because latency depends on which members they connect to.
	for range fullOrQuick(3, 1) {
		var relays []relay
		for _, open := range openers {
			pass := open()
			pass(wait) // warm-up
			relays = append(relays, pass)
		}

		for range turns {
			// Add jitter, so that the turns don't synchronize with etcd's timers.
			time.Sleep(rand.N(100 * time.Millisecond))
			for _, i := range rand.Perm(len(relays)) {
				latency := relays[i](wait)
				took[i] = append(took[i], milliseconds(latency))
			}
		}
	}
	return took
}

// openLocks returns a relay whose clients pass a lock to each other.
func openLocks(w way) relay {
	name := newName()
	open := func() lock {
		newLock, _ := w.open(etcd) // the cluster outlasts the client
		return newLock(name)
	}
	holder, next := open(), open()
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
func openEvents(transaction bool) relay {
	from, to := openSide(), openSide()
	lock := newName()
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
		).Then(
			clientv3.OpDelete(to.key),
			clientv3.OpPut(lock, "bench", clientv3.WithLease(to.lease)),
		)
		notify := func() error {
			if !transaction {
				_, err := from.cli.Put(ctx, to.key, "bench")
				return err
			}
			resp, err := handoff.Commit()
			if err == nil {
				token = resp.Header.Revision
			}
			return err
		}

		// The event may arrive before the response.
		start := time.Now()
		sent := make(chan error, 1)
		go func() { sent <- notify() }()
		<-to.events
		took := time.Since(start)

		check(<-sent)
		from, to = to, from
		return took
	}
}
