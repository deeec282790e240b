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

// costs runs f and prints its cost divided by n: the clients' requests and operations, and the CPU
// time of this process and of all etcd members.
func costs(what string, n int, clients func() []locker.Client, f func()) {
	sample := func() (f [4]float64) {
		for _, c := range clients() {
			s := c.Stats()
			f[0] += float64(s.Requests)
			f[1] += float64(s.Operations)
		}
		f[2] = float64(cpuTime().Microseconds())
		seconds, err := etcdtest.Metric(ctx, "process_cpu_seconds_total", etcd.Endpoints...)
		check(err)
		f[3] = seconds * 1e6
		return f
	}
	before, began := sample(), time.Now()
	f()
	took, after := time.Since(began), sample()
	cells := []string{what, fmt.Sprint(n), fmt.Sprintf("%.2f", took.Seconds())}
	for i := range after {
		cells = append(cells, fmt.Sprintf("%.3f", (after[i]-before[i])/float64(n)))
	}
	row(cells...)
}

// each calls f for every i from 0 to n-1, using up to 500 goroutines.
func each(n int, f func(i int)) {
	var next atomic.Int64
	var running sync.WaitGroup
	for range min(n, 500) {
		running.Go(func() {
			for i := int(next.Add(1)) - 1; i < n; i = int(next.Add(1)) - 1 {
				f(i)
			}
		})
	}
	running.Wait()
}

// rest sleeps for a TTL (a second with -quick), during which the clients run their periodic checks
// on the locks that they hold and watch.
func rest() {
	if *quick {
		time.Sleep(time.Second)
		return
	}
	time.Sleep(ttl * time.Second)
}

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
		each(n, func(i int) {
			reports[i] = c.Lock(fmt.Sprint(name, i), "bench", nil)
			if !reports[i].Held() {
				check(fmt.Errorf("not locked: %w", reports[i].Err))
			}
		})
	})
	costs("hold locks for one TTL", n, clients, func() { rest() })
	costs("release locks", n, clients, func() { each(n, func(i int) { check(reports[i].Unlock()) }) })
	check(c.Close())
}

// waits measures n goroutines, spread over ten clients, that wait for the same lock.
func waits(name string, n int) { takeTurns(name, n, 10) }

// waitingClients measures n clients that wait for the same lock, and acquire it once each.
func waitingClients(name string, n int) { takeTurns(name, n, n) }

func takeTurns(name string, n, processes int) {
	var all []locker.Client
	for range processes {
		all = append(all, newLocker(etcd))
	}
	clients := func() []locker.Client { return all }
	first := all[0].Lock(name, "bench", nil)
	check(first.Err)
	var running sync.WaitGroup
	var turns atomic.Int64
	ctx, cancel := context.WithCancel(ctx)
	costs("start waiting", n, clients, func() {
		for i := range n {
			running.Go(func() {
				all[i%len(all)].Do(ctx, name, "bench", func(context.Context, int64) error { turns.Add(1); return nil })
			})
		}
		until(func() bool {
			waiting, queued := 0, 0
			for _, c := range all {
				waiting, queued = waiting+c.Stats().Waiting, queued+c.Stats().Queued
			}
			return waiting == n && queued == len(all)-1
		})
	})
	some := min(n, 500)
	costs("get the lock", some, clients, func() {
		check(first.Unlock())
		until(func() bool { return turns.Load() >= int64(some) })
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
	var running sync.WaitGroup
	var shown, taken atomic.Int64 // locks reported at least once, and those reported as held
	costs("start following", n, clients, func() {
		for i := range n {
			running.Go(func() {
				known, held := false, false // a holder can be reported twice after an unacknowledged request
				c.Follow(ctx, fmt.Sprint(name, i), func(h locker.Holder) error {
					if !known {
						known = true
						shown.Add(1)
					}
					if !held && h.Token > 0 {
						held = true
						taken.Add(1)
					}
					return nil
				})
			})
		}
		until(func() bool { return shown.Load() == int64(n) })
	})
	costs("follow for one TTL", n, clients, func() { rest() })
	costs("see a new holder", n, clients, func() {
		each(n, func(i int) { check(other.Lock(fmt.Sprint(name, i), "bench", nil).Err) })
		until(func() bool { return taken.Load() == int64(n) })
	})
	cancel()
	running.Wait()
	check(c.Close())
	check(other.Close())
}

// replicas measures a fleet that shares n partitions.
func replicas(name string, n int) {
	f := &fleet{name: name, partitions: n, working: map[*replica]int{}}
	var all []*replica
	clients := func() (clients []locker.Client) {
		for _, r := range all {
			clients = append(clients, r.client)
		}
		return clients
	}
	for range 20 {
		all = append(all, f.start())
	}
	costs("share partitions among 20 replicas", n, clients, func() { f.await(20) })
	costs("a replica starts", n, clients, func() {
		all = append(all, f.start())
		f.await(21)
	})
	costs("a replica shuts down", n, clients, func() {
		go all[20].end()
		f.await(20)
	})
	costs("partitions idle for one TTL", n, clients, func() { rest() })
	for _, r := range all[:20] {
		r.end()
	}
}
