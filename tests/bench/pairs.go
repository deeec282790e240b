package main

import (
	"fmt"
	"sync"
	"time"
)

// pairs measures how many uncontended lock/unlock pairs one client completes per second. Each
// goroutine uses a different lock.
func pairs() {
	ways, sizes := []way{lockUnlock, bare}, []int{1, 16, 256}
	rounds, length := 3, 800*time.Millisecond
	if *quick {
		rounds, length = 1, 50*time.Millisecond
	}
	cells := []string{"goroutines"}
	locks := map[string][]lock{}
	for _, w := range ways {
		cells = append(cells, w.name)
		newLock := w.open(etcd)
		for i := range sizes[len(sizes)-1] {
			locks[w.name] = append(locks[w.name], newLock(fmt.Sprintf("bench/%s/%d", w.name, i)))
		}
	}
	header(cells...)
	for _, n := range sizes {
		each := map[string][]float64{}
		for range rounds {
			for _, w := range ways {
				pairsPerSecond(locks[w.name][:n], length/4) // warm-up
				each[w.name] = append(each[w.name], pairsPerSecond(locks[w.name][:n], length))
			}
		}
		cells := []string{fmt.Sprint(n)}
		for _, w := range ways {
			cells = append(cells, fmt.Sprintf("%.0f", quantile(each[w.name], 0.5)))
		}
		row(cells...)
	}
}

func pairsPerSecond(locks []lock, length time.Duration) float64 {
	counts := make([]int, len(locks))
	start := time.Now()
	var running sync.WaitGroup
	for i, l := range locks {
		running.Go(func() {
			for time.Since(start) < length {
				check(l.acquire())
				check(l.release())
				counts[i]++
			}
		})
	}
	running.Wait()
	all := 0
	for _, n := range counts {
		all += n
	}
	return float64(all) / time.Since(start).Seconds()
}
