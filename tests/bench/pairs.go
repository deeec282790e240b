package main

import (
	"fmt"
	"regexp"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A workload acquires and releases locks until a deadline, and returns how many pairs it completed.
type workload struct {
	name string
	run  func(until time.Time) (pairs int64)
}

// pairs measures uncontended lock/unlock pairs in one client. Each goroutine uses a different lock.
func pairs() {
	header("cluster and goroutines", "client", "pairs per second", "locker's ratio", "client, µs", "etcd, µs", "group size")
	onClusters(func(cluster string, etcd clientv3.Config) {
		for _, n := range []int{1, 16, 240} {
			name := fmt.Sprint(cluster, ", ", n)
			if !regexp.MustCompile(*rows).MatchString(name) {
				continue
			}
			all := []workload{separateLocks(lockUnlock, etcd, n)}
			if n == 1 {
				all = append(all, separateLocks(bare, etcd, n))
			} else { // 240 operations are two full batches
				all = append(all, batches("full batches", etcd, n, true), batches("full batches, no reads", etcd, n, false))
			}
			compare(name, etcd, all)
		}
	})
}

// onClusters calls f for a one-member cluster, and then for the three-member one.
func onClusters(f func(name string, etcd clientv3.Config)) {
	single, err := etcdtest.Start(ctx, etcdtest.Options{Members: 1})
	check(err)
	f("1 member", configOf(single))
	check(single.Close())
	f("3 members", etcd)
}

// separateLocks returns a workload in which each of n goroutines has its own lock.
func separateLocks(w way, etcd clientv3.Config, n int) workload {
	newLock, prefix := w.open(etcd), newName()
	locks := make([]lock, n)
	for i := range locks {
		locks[i] = newLock(fmt.Sprint(prefix, "/", i))
	}
	return workload{w.name, repeat(n, func(i int) int64 {
		check(locks[i].acquire())
		check(locks[i].release())
		return 1
	})}
}

// repeat returns a function that calls f in a loop in each of n goroutines, and sums its results.
func repeat(n int, f func(goroutine int) int64) func(until time.Time) int64 {
	return func(until time.Time) int64 {
		var sum atomic.Int64
		var running sync.WaitGroup
		for i := range n {
			running.Go(func() {
				for sum.Add(f(i)); time.Now().Before(until); {
					sum.Add(f(i))
				}
			})
		}
		running.Wait()
		return sum.Load()
	}
}

// compare runs the workloads in turn for several rounds, and prints the median of each column. The
// ratio is the first workload's throughput divided by the row's, within the same round.
func compare(name string, etcd clientv3.Config, all []workload) {
	rounds, length := 9, time.Second
	if *quick {
		rounds, length = 1, 50*time.Millisecond
	}
	formats := []string{"%.0f", "%.2f", "%.0f", "%.0f", "%.1f"}
	results := make([][5][]float64, len(all))
	for round := range rounds {
		for i, w := range all {
			w.run(time.Now().Add(length / 4)) // warm-up
			before, began := usageOf(etcd), time.Now()
			pairs := float64(w.run(began.Add(length)))
			rate, after := pairs/time.Since(began).Seconds(), usageOf(etcd)
			first := rate
			if i > 0 {
				first = results[0][0][round]
			}
			for column, value := range []float64{
				rate, first / rate, (after.client - before.client) / pairs, (after.server - before.server) / pairs,
				2 * pairs / (after.proposals - before.proposals),
			} {
				results[i][column] = append(results[i][column], value)
			}
		}
	}
	for i, w := range all {
		cells := []string{name, w.name}
		for column, format := range formats {
			cells = append(cells, fmt.Sprintf(format, quantile(results[i][column], 0.5)))
		}
		row(cells...)
		name = ""
	}
}

// A usage is the CPU time that this process and all etcd members have used, in microseconds, and
// the number of proposals that the cluster has committed.
type usage struct{ client, server, proposals float64 }

func usageOf(etcd clientv3.Config) usage {
	u := usage{client: float64(cpuTime().Microseconds())}
	for _, endpoint := range etcd.Endpoints {
		metrics, err := etcdtest.Metrics(ctx, endpoint)
		check(err)
		u.server += metrics["process_cpu_seconds_total"] * 1e6
		u.proposals = max(u.proposals, metrics["etcd_server_proposals_committed_total"])
	}
	return u
}
