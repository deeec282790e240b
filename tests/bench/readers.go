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
	const clients, hold = 8, 10 * time.Millisecond
	rounds, length := 3, 2*time.Second
	if *quick {
		rounds, length = 1, 200*time.Millisecond
	}
	var all []locker.Client
	for range clients {
		all = append(all, newLocker(etcd))
	}
	// turns returns the acquisitions per second. One in every `writing` acquisitions is a write, or
	// none if writing is 0.
	turns := func(do func(c locker.Client, writes bool) error, writing int) float64 {
		counts := make([]int, clients)
		start := time.Now()
		var running sync.WaitGroup
		for i, c := range all {
			running.Go(func() {
				for ; time.Since(start) < length; counts[i]++ {
					check(do(c, writing > 0 && (counts[i]+i)%writing == 0))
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
	work := func(context.Context, int64) error { time.Sleep(hold); return nil }
	shared := func(c locker.Client, writes bool) error {
		if writes {
			return c.WriteLock("bench/readers").Do(ctx, "bench", work)
		}
		return c.ReadLock("bench/readers").Do(ctx, "bench", work)
	}
	alone := func(c locker.Client, _ bool) error { return c.Do(ctx, "bench/readers", "bench", work) }

	header("turns that write", "`ReadLock`, `WriteLock`", "`Do`")
	for _, writing := range []struct {
		name  string
		every int
	}{{"none", 0}, {"1 in 10", 10}, {"all", 1}} {
		var with, without []float64
		for range rounds {
			with, without = append(with, turns(shared, writing.every)), append(without, turns(alone, writing.every))
		}
		row(writing.name, fmt.Sprintf("%.0f", quantile(with, 0.5)), fmt.Sprintf("%.0f", quantile(without, 0.5)))
	}
	fmt.Println()
	readersOfOneClient(rounds, length)
}

// readersOfOneClient measures how many read locks per second the goroutines of one client acquire,
// holding each for 1 ms, and how many etcd operations that costs.
func readersOfOneClient(rounds int, length time.Duration) {
	header("goroutines", "reads a second", "operations of etcd for 1000 reads")
	for _, n := range []int{1, 16, 64} {
		c := newLocker(etcd)
		var reads, operations []float64
		for range rounds {
			before, start := c.Stats(), time.Now()
			var running sync.WaitGroup
			for range n {
				running.Go(func() {
					for time.Since(start) < length {
						check(c.ReadLock("bench/reads").Do(ctx, "bench", func(context.Context, int64) error {
							time.Sleep(time.Millisecond)
							return nil
						}))
					}
				})
			}
			running.Wait()
			took, after := time.Since(start), c.Stats()
			count := float64(after.Acquired - before.Acquired)
			reads = append(reads, count/took.Seconds())
			operations = append(operations, 1000*float64(after.Operations-before.Operations)/count)
		}
		row(fmt.Sprint(n), fmt.Sprintf("%.0f", quantile(reads, 0.5)), fmt.Sprintf("%.1f", quantile(operations, 0.5)))
	}
}
