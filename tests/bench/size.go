package main

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// sizes returns a function that prints a table of per-item costs, for most/10 items and for most
// items. A per-item cost that is higher at the larger size means that the total is superlinear.
func sizes(most int, measure func(name string, n int)) func() {
	return func() {
		header("what", "number", "seconds", "requests per item", "operations", "client, µs", "etcd, µs")
		if *quick {
			most /= 10
		}
		for _, n := range []int{most / 10, most} {
			measure(fmt.Sprintf("bench/size/%d/", n), n)
		}
	}
}

// costs runs f and prints its cost divided by n. It asks for the clients before and after, because
// f may add some.
func costs(what string, n int, clients func() []locker.Client, f func()) {
	before := costSoFar(clients())
	began := time.Now()
	f()
	took := time.Since(began)
	after := costSoFar(clients())

	perItem := func(total float64) string { return cell(total/float64(n), 3) }
	row(what, fmt.Sprint(n), cell(took.Seconds(), 2),
		perItem(after.requests-before.requests),
		perItem(after.operations-before.operations),
		perItem(after.clientCPU-before.clientCPU),
		perItem(after.serverCPU-before.serverCPU),
	)
}

// A cost is what some clients have sent, and the CPU time of this process and of all etcd members.
type cost struct {
	requests, operations float64
	clientCPU, serverCPU float64 // in µs
}

func costSoFar(clients []locker.Client) (total cost) {
	for _, c := range clients {
		stats := c.Stats()
		total.requests += float64(stats.Requests)
		total.operations += float64(stats.Operations)
	}
	total.clientCPU = float64(cpuTime().Microseconds())

	seconds, err := etcdtest.Metric(ctx, "process_cpu_seconds_total", etcd.Endpoints...)
	check(err)
	total.serverCPU = seconds * 1e6
	return total
}

// each calls f for every i from 0 to n-1, using up to 500 goroutines.
func each(n int, f func(i int)) {
	var next atomic.Int64
	var running sync.WaitGroup
	for range min(n, 500) {
		running.Go(func() {
			for {
				i := int(next.Add(1)) - 1
				if i >= n {
					return
				}
				f(i)
			}
		})
	}
	running.Wait()
}

// rest sleeps for a TTL (a second with -quick), during which the clients run their periodic checks
// on the locks that they hold and watch.
func rest() { time.Sleep(fullOrQuick(ttl*time.Second, time.Second)) }

// until polls cond until it returns true.
func until(cond func() bool) {
	for !cond() {
		time.Sleep(10 * time.Millisecond)
	}
}

// held measures one client that holds n locks.
func held(name string, n int) {
	c := newLocker(etcd)
	clients := func() []locker.Client { return []locker.Client{c} }
	reports := make([]locker.Report, n)

	costs("acquire locks", n, clients, func() {
		each(n, func(i int) { reports[i] = mustLock(c, fmt.Sprint(name, i)) })
	})
	costs("hold locks for one TTL", n, clients, rest)
	costs("release locks", n, clients, func() {
		each(n, func(i int) { check(reports[i].Unlock()) })
	})

	check(c.Close())
}

// waits measures n goroutines, spread over ten clients, that wait for the same lock.
func waits(name string, n int) { takeTurns(name, n, 10) }

// waitingClients measures n clients that wait for the same lock, and acquire it once each.
func waitingClients(name string, n int) { takeTurns(name, n, n) }

// takeTurns measures n goroutines that wait for the same lock, with one client for each process.
func takeTurns(name string, n, processes int) {
	var all []locker.Client
	for range processes {
		all = append(all, newLocker(etcd))
	}
	clients := func() []locker.Client { return all }
	first := all[0].Lock(name, "bench", nil)
	check(first.Err)

	var turns atomic.Int64
	countTurn := func(context.Context, int64) error {
		turns.Add(1)
		return nil
	}
	allWaiting := func() bool {
		var waiting, queued int
		for _, c := range all {
			waiting += c.Stats().Waiting
			queued += c.Stats().Queued
		}
		return waiting == n && queued == len(all)-1 // the holder's client isn't queued
	}

	var running sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	costs("start waiting", n, clients, func() {
		for i := range n {
			running.Go(func() { all[i%len(all)].Do(ctx, name, "bench", countTurn) })
		}
		until(allWaiting)
	})

	measuredTurns := min(n, 500)
	costs("get the lock", measuredTurns, clients, func() {
		check(first.Unlock())
		until(func() bool { return turns.Load() >= int64(measuredTurns) })
	})
	costs("give up", n, clients, func() {
		cancel()
		running.Wait()
	})

	for _, c := range all {
		check(c.Close())
	}
}

// followed measures one client that follows n locks.
func followed(name string, n int) {
	c, other := newLocker(etcd), newLocker(etcd)
	clients := func() []locker.Client { return []locker.Client{c} }
	ctx, cancel := context.WithCancel(ctx)

	var reported, reportedHeld atomic.Int64 // numbers of locks
	follow := func(lock string) {
		var known, held bool // a holder can be reported twice after an unacknowledged request
		c.Follow(ctx, lock, func(h locker.Holder) error {
			if !known {
				known = true
				reported.Add(1)
			}
			if !held && h.Token > 0 {
				held = true
				reportedHeld.Add(1)
			}
			return nil
		})
	}

	var running sync.WaitGroup
	costs("start following", n, clients, func() {
		for i := range n {
			running.Go(func() { follow(fmt.Sprint(name, i)) })
		}
		until(func() bool { return reported.Load() == int64(n) })
	})
	costs("follow for one TTL", n, clients, rest)
	costs("see a new holder", n, clients, func() {
		each(n, func(i int) {
			report := callLock(other, fmt.Sprint(name, i))
			check(report.Err)
		})
		until(func() bool { return reportedHeld.Load() == int64(n) })
	})

	cancel()
	running.Wait()
	check(c.Close())
	check(other.Close())
}

// replicas measures a fleet that shares n partitions.
func replicas(name string, n int) {
	const size = 20
	f := newFleet(name, n)
	var all []*replica
	clients := func() (clients []locker.Client) {
		for _, r := range all {
			clients = append(clients, r.client)
		}
		return clients
	}
	for range size {
		all = append(all, f.start())
	}

	costs(fmt.Sprintf("share partitions among %d replicas", size), n, clients, func() { f.await(size) })
	costs("a replica starts", n, clients, func() {
		all = append(all, f.start())
		f.await(size + 1)
	})
	costs("a replica shuts down", n, clients, func() {
		go all[size].end()
		f.await(size)
	})
	costs("partitions idle for one TTL", n, clients, rest)

	for _, r := range all[:size] {
		r.end()
	}
}
