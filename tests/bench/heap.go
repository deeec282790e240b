package main

import (
	"fmt"
	"runtime"

	"github.com/PumpkinSeed/locker"
)

// heap prints the live heap per held lock, not counting the caller's names and Reports. The client
// starts watching a lock at the next renewal interval, which takes extra memory.
func heap() {
	n := fullOrQuick(100_000, 10_000)
	header("locks", "watched", "heap per lock, bytes")
	heapOf(n, false /* watched */)
	heapOf(n, true /* watched */)
}

func heapOf(n int, watched bool) {
	ttl := int64(ttl)
	if !watched {
		ttl = longTTL // the measurement is over before the first renewal
	}
	c, err := locker.NewFromConfig(ctx, etcd, ttl)
	check(err)

	names := make([]string, n)
	reports := make([]locker.Report, n)
	for i := range names {
		names[i] = fmt.Sprint("bench/heap/", i)
	}

	before := liveHeap()
	each(n, func(i int) { reports[i] = mustLock(c, names[i]) })
	if watched {
		until(func() bool { return c.Stats().Watches == n })
		rest() // lets the client send its watch requests
	}
	perLock := (liveHeap() - before) / int64(n)
	runtime.KeepAlive(names) // part of both readings
	row(fmt.Sprint(n), fmt.Sprint(watched), fmt.Sprint(perLock))

	each(n, func(i int) { check(reports[i].Unlock()) })
	check(c.Close())
}

func liveHeap() int64 {
	runtime.GC()
	runtime.GC() // a sync.Pool keeps its contents for one more cycle
	var stats runtime.MemStats
	runtime.ReadMemStats(&stats)
	return int64(stats.HeapAlloc)
}
