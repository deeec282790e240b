package main

import (
	"fmt"
	"runtime"

	"github.com/PumpkinSeed/locker"
)

// heap prints the live heap per held lock, not counting the caller's names and Reports. The client
// starts watching a lock at the next renewal interval, which takes extra memory.
func heap() {
	n := 100_000
	if *quick {
		n /= 10
	}
	header("locks", "watched", "heap per lock, bytes")
	for _, watched := range []bool{false, true} {
		ttl := int64(ttl)
		if !watched {
			ttl = 3600
		}
		c, err := locker.NewFromConfig(ctx, etcd, ttl)
		check(err)
		names, reports := make([]string, n), make([]locker.Report, n)
		for i := range names {
			names[i] = fmt.Sprint("bench/heap/", i)
		}
		before := liveHeap()
		each(n, func(i int) {
			if reports[i] = c.Lock(names[i], "bench", nil); !reports[i].Held() {
				check(fmt.Errorf("not locked: %w", reports[i].Err))
			}
		})
		if watched {
			until(func() bool { return c.Stats().Watches == n })
			rest() // lets the client send its watch requests
		}
		row(fmt.Sprint(n), fmt.Sprint(watched), fmt.Sprint((liveHeap()-before)/int64(n)))
		runtime.KeepAlive(names)
		each(n, func(i int) { check(reports[i].Unlock()) })
		check(c.Close())
	}
}

func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its contents for one more cycle
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}
