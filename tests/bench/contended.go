package main

import (
	"fmt"
	"io"
	"math/rand/v2"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

// contended measures 240 goroutines in two clients that pick their locks at random. The fewer names
// there are, the more often a lock is already held.
func contended() {
	calls := []struct {
		name    string
		acquire func(c locker.Client, name string) locker.Report
	}{
		{"`Lock`", callLock},
		{"`LockWait`", callLockWait},
	}

	header("case", "names", "pairs per second", "slowdown", "client, µs", "etcd, µs", "group size")
	onClusters(func(cluster string, etcd clientv3.Config) {
		for _, call := range calls {
			name := cluster + ", " + call.name
			if !selected(name) {
				continue
			}

			var workloads []workload
			for _, names := range []int{1e9, 100_000, 10_000, 1000} {
				workloads = append(workloads, randomLocks(call.acquire, etcd, names))
			}
			compare(name, etcd, workloads)
		}
	})
}

// randomLocks returns a workload that picks each lock at random from the given number of names.
func randomLocks(acquire func(locker.Client, string) locker.Report, etcd clientv3.Config, names int) workload {
	const goroutines = 240
	clients := []locker.Client{newLocker(etcd), newLocker(etcd)}
	prefix := newName()

	run := repeat(goroutines, func(i int) int64 {
		name := fmt.Sprint(prefix, "/", rand.N(names))
		report := acquire(clients[i%len(clients)], name)
		check(report.Err)
		if report.Msg != locker.Success {
			return 0 // the lock is already held
		}

		check(report.Unlock())
		return 1
	})
	return workload{name: fmt.Sprint(names), run: run, clients: []io.Closer{clients[0], clients[1]}}
}
