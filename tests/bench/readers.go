package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker"
)

// readers measures acquisitions per second when several clients each hold the same lock for 10 ms
// at a time. It compares a read-write lock with Do, alternating between the two.
func readers() {
	rounds := fullOrQuick(3, 1)
	length := fullOrQuick(2*time.Second, 200*time.Millisecond)
	clients := make([]locker.Client, 8)
	for i := range clients {
		clients[i] = newLocker(etcd)
	}

	const name = "bench/readers"
	work := holdFor(10 * time.Millisecond)
	shared := func(c locker.Client, writes bool) error {
		if writes {
			return c.WriteLock(name).Do(ctx, "bench", work)
		}
		return c.ReadLock(name).Do(ctx, "bench", work)
	}
	exclusive := func(c locker.Client, _ bool) error { return c.Do(ctx, name, "bench", work) }

	header("turns that write", "`ReadLock`, `WriteLock`", "`Do`")
	for _, writing := range []struct {
		name  string
		every int
	}{{"none", 0}, {"1 in 10", 10}, {"all", 1}} {
		var sharedRates, exclusiveRates []float64
		for range rounds {
			sharedRates = append(sharedRates, turnsPerSecond(clients, shared, writing.every, length))
			exclusiveRates = append(exclusiveRates, turnsPerSecond(clients, exclusive, writing.every, length))
		}
		row(writing.name, cell(median(sharedRates), 0), cell(median(exclusiveRates), 0))
	}

	fmt.Println()
	readersOfOneClient(rounds, length)
}

// holdFor returns a callback that keeps its lock for the given time.
func holdFor(d time.Duration) func(context.Context, int64) error {
	return func(context.Context, int64) error {
		time.Sleep(d)
		return nil
	}
}

// A turn acquires a lock, holds it and releases it.
type turn func(c locker.Client, writes bool) error

// turnsPerSecond has the clients take turns for the given time. One in writeEvery turns is a write,
// or none if writeEvery is 0.
func turnsPerSecond(clients []locker.Client, take turn, writeEvery int, length time.Duration) float64 {
	counts := make([]int, len(clients))
	start := time.Now()
	var running sync.WaitGroup
	for i, c := range clients {
		running.Go(func() {
			for time.Since(start) < length {
				writes := writeEvery > 0 && (counts[i]+i)%writeEvery == 0
				check(take(c, writes))
				counts[i]++
			}
		})
	}
	running.Wait()

	sum := 0
	for _, n := range counts {
		sum += n
	}
	return float64(sum) / time.Since(start).Seconds()
}

// readersOfOneClient measures how many read locks per second the goroutines of one client acquire,
// holding each for 1 ms, and how many etcd operations that costs.
func readersOfOneClient(rounds int, length time.Duration) {
	work := holdFor(time.Millisecond)

	header("goroutines", "reads a second", "operations of etcd for 1000 reads")
	for _, n := range []int{1, 16, 64} {
		c := newLocker(etcd)
		var reads, operations []float64
		for range rounds {
			before := c.Stats()
			start := time.Now()
			var running sync.WaitGroup
			for range n {
				running.Go(func() {
					for time.Since(start) < length {
						check(c.ReadLock("bench/reads").Do(ctx, "bench", work))
					}
				})
			}
			running.Wait()
			took := time.Since(start)
			after := c.Stats()

			count := float64(after.Acquired - before.Acquired)
			reads = append(reads, count/took.Seconds())
			operations = append(operations, 1000*float64(after.Operations-before.Operations)/count)
		}
		row(fmt.Sprint(n), cell(median(reads), 0), cell(median(operations), 1))
	}
}
