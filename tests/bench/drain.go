package main

import (
	"fmt"
	"io"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// drain measures how fast a queue empties if each of its clients takes one turn.
func drain() {
	header("clients", "work", "locker, turns per second", "`Mutex`", "ratio")
	for _, size := range []struct{ clients, rounds int }{{20, 41}, {300, 9}, {1000, 3}} {
		clients := fullOrQuick(size.clients, size.clients/10)
		ours, theirs := openCrowd(lockWait, clients), openCrowd(mutex, clients)

		for _, work := range []time.Duration{0, 5 * time.Millisecond} {
			var ourRates, theirRates, ratios []float64
			for range fullOrQuick(size.rounds, 1) {
				ourRate, theirRate := ours.drain(work), theirs.drain(work)
				ourRates = append(ourRates, ourRate)
				theirRates = append(theirRates, theirRate)
				ratios = append(ratios, ourRate/theirRate)
			}
			row(fmt.Sprint(clients), fmt.Sprint(work.Milliseconds(), " ms"),
				cell(median(ourRates), 0), cell(median(theirRates), 0), cell(median(ratios), 2))
		}

		ours.close()
		theirs.close()
	}
}

// A crowd has the clients of one lock implementation. The first holds the lock while the others
// join its queue.
type crowd struct {
	newLocks []func(name string) lock // one for each client
	clients  []io.Closer
	observer *clientv3.Client
}

// openCrowd returns a crowd with n clients besides the first.
func openCrowd(w way, n int) crowd {
	var c crowd
	c.observer, _ = connect(etcd)
	for range n + 1 {
		newLock, client := w.open(etcd)
		c.newLocks = append(c.newLocks, newLock)
		c.clients = append(c.clients, client)
	}
	return c
}

func (c crowd) close() {
	for _, client := range append(c.clients, c.observer) {
		check(client.Close())
	}
}

// joinInterval spaces out the clients. Each join scans the queue, so a thousand at once can keep a
// small machine busy for longer than their timeout.
const joinInterval = 10 * time.Millisecond

// drain queues the clients for a new lock, and returns their turns per second once it is released.
func (c crowd) drain(work time.Duration) (rate float64) {
	started, took := c.takeTurns(work)
	return float64(len(started)) / took.Seconds()
}

// takeTurns queues the clients for a new lock, in order, and then releases it. It returns how long
// after the release each of them acquired the lock, and how long they all took to finish.
func (c crowd) takeTurns(work time.Duration) (started []time.Duration, took time.Duration) {
	name := newName() + "/lock" // no other key has this prefix
	holder, waiters := c.newLocks[0](name), c.newLocks[1:]
	check(holder.acquire())

	var waiting sync.WaitGroup
	acquired := make([]time.Time, len(waiters))
	for i, newLock := range waiters {
		l := newLock(name)
		waiting.Go(func() {
			check(l.acquire())
			acquired[i] = time.Now()
			time.Sleep(work)
			check(l.release())
		})
		time.Sleep(joinInterval)
	}

	// In both implementations, the holder and each waiter have one key.
	until(func() bool {
		resp, err := c.observer.Get(ctx, name, clientv3.WithPrefix(), clientv3.WithCountOnly())
		check(err)
		return resp.Count == int64(len(c.newLocks))
	})
	time.Sleep(100 * time.Millisecond) // for the last watches to open

	began := time.Now()
	check(holder.release())
	waiting.Wait()
	took = time.Since(began)

	for _, at := range acquired {
		started = append(started, at.Sub(began))
	}
	return started, took
}
