package main

import (
	"fmt"
	"math/rand/v2"
	"regexp"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

// contended measures 240 goroutines in two clients that pick their locks at random. The fewer names
// there are, the more often a lock is already held.
func contended() {
	const goroutines = 240
	header("case", "names", "pairs per second", "slowdown", "client, µs", "etcd, µs", "group size")
	onClusters(func(cluster string, etcd clientv3.Config) {
		for _, call := range []struct {
			name    string
			acquire func(c locker.Client, name string) locker.Report
		}{{"`Lock`", callLock}, {"`LockWait`", callLockWait}} {
			name := cluster + ", " + call.name
			if !regexp.MustCompile(*rows).MatchString(name) {
				continue
			}
			var all []workload
			for _, names := range []int{1e9, 100_000, 10_000, 1000} {
				clients, prefix := []locker.Client{newLocker(etcd), newLocker(etcd)}, newName()
				all = append(all, workload{fmt.Sprint(names), repeat(goroutines, func(i int) int64 {
					r := call.acquire(clients[i%len(clients)], fmt.Sprint(prefix, "/", rand.N(names)))
					if check(r.Err); r.Msg != locker.Success {
						return 0
					}
					check(r.Unlock())
					return 1
				})})
			}
			compare(name, etcd, all)
		}
	})
}
