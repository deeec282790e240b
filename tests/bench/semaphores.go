package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The load on a busy semaphore.
const (
	slotTime = 100 * time.Millisecond // how long a call holds its slot
	slotWait = time.Second            // how long it waits for one
	overload = 1.5                    // the rate of calls, as a multiple of the capacity
)

// semaphores prints the tables for an overload and for a fan-out.
func semaphores() {
	overloads()
	fmt.Println()
	fanOuts()
}

// overloads measures how much of its capacity an overloaded semaphore uses. The capacity is one
// call per slot in every slotTime.
func overloads() {
	header("cluster", "slots", "replicas", "share of the capacity", "proposals per call")
	onClusters(func(cluster string, etcd clientv3.Config) {
		for _, slots := range []int{4, 100} {
			for _, replicas := range []int{1, 10} {
				share, proposals := measureSemaphore(etcd, slots, replicas)
				row(cluster, fmt.Sprint(slots), fmt.Sprint(replicas), cell(share, 2), cell(proposals, 2))
			}
		}
	})
}

// measureSemaphore returns the median results of several rounds of [overloadSemaphore].
func measureSemaphore(etcd clientv3.Config, slots, replicas int) (share, proposalsPerCall float64) {
	clients := make([]locker.Client, replicas)
	for i := range clients {
		clients[i] = newLocker(etcd)
	}

	var shares, proposals []float64
	for range fullOrQuick(3, 1) {
		share, perCall := overloadSemaphore(etcd, clients, slots)
		shares = append(shares, share)
		proposals = append(proposals, perCall)
	}

	for _, c := range clients {
		check(c.Close())
	}
	return median(shares), median(proposals)
}

// overloadSemaphore starts calls at random times and on random replicas, each with its own value.
// It measures the share of the capacity once a backlog has built up.
func overloadSemaphore(etcd clientv3.Config, replicas []locker.Client, slots int) (share, proposalsPerCall float64) {
	length := fullOrQuick(3*time.Second, 200*time.Millisecond)
	name := newName()
	capacity := float64(slots) / slotTime.Seconds()
	before := usageOf(etcd)
	from := time.Now().Add(slotWait)
	until := from.Add(length)

	var served, measured atomic.Int64
	work := func(context.Context, int, int64) error {
		served.Add(1)
		if now := time.Now(); now.After(from) && now.Before(until) {
			measured.Add(1)
		}
		time.Sleep(slotTime)
		return nil
	}

	var running sync.WaitGroup
	next := time.Now() // oversleeping must not lower the rate
	for call := 0; next.Before(until); call++ {
		sem := replicas[rand.N(len(replicas))].WaitAtMost(slotWait).Semaphore(name, slots)
		running.Go(func() {
			err := sem.Do(ctx, fmt.Sprint(call), work)
			if !errors.Is(err, context.DeadlineExceeded) {
				check(err)
			}
		})

		gap := rand.ExpFloat64() / (overload * capacity)
		next = next.Add(time.Duration(gap * float64(time.Second)))
		time.Sleep(time.Until(next))
	}
	running.Wait()

	proposals := usageOf(etcd).proposals - before.proposals
	return float64(measured.Load()) / length.Seconds() / capacity, proposals / float64(served.Load())
}

// fanOuts measures how long simultaneous calls take to get free slots. The baseline is try-locks,
// which each send their own request.
func fanOuts() {
	header("cluster", "calls", "slots", "`LockWait`, ms", "`TryLock`, ms")
	onClusters(func(cluster string, etcd clientv3.Config) {
		client := newLocker(etcd)
		for _, c := range []struct{ calls, slots int }{{80, 200}, {700, 1000}} {
			var waits, tries []float64
			for range fullOrQuick(9, 1) {
				waits = append(waits, fanOut(client.Semaphore(newName(), c.slots).LockWait, c.calls))
				tries = append(tries, fanOut(client.Semaphore(newName(), c.slots).TryLock, c.calls))
			}
			row(cluster, fmt.Sprint(c.calls), fmt.Sprint(c.slots), cell(median(waits), 0), cell(median(tries), 0))
		}
		check(client.Close())
	})
}

// fanOut makes n calls at once, and returns the time in ms until they all hold a slot.
func fanOut(acquire func(ctx context.Context, value string) locker.Report, n int) float64 {
	reports := make([]locker.Report, n)
	began := time.Now()
	syncutil.For(n, n, func(i int) { reports[i] = acquire(ctx, fmt.Sprint(i)) })
	took := time.Since(began)

	syncutil.ForEach(reports, n, func(r locker.Report) {
		check(r.Err)
		check(r.Unlock()) // fails if the call got no slot
	})
	return milliseconds(took)
}
