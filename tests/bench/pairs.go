package main

import (
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A workload acquires and releases locks until a deadline, and returns how many pairs it completed.
type workload struct {
	name    string
	run     func(until time.Time) (pairs int64)
	clients []io.Closer
}

// pairs measures uncontended lock/unlock pairs in one client. Each goroutine uses a different lock.
func pairs() {
	header("cluster and goroutines", "client", "pairs per second", "locker's ratio",
		"client, µs", "etcd, µs", "group size")
	onClusters(func(cluster string, etcd clientv3.Config) {
		for _, n := range []int{1, 16, 240} { // 240 operations are two full batches
			name := fmt.Sprint(cluster, ", ", n)
			if !selected(name) {
				continue
			}

			workloads := []workload{separateLocks(lockUnlock, etcd, n)}
			if n == 1 {
				workloads = append(workloads, separateLocks(bare, etcd, n))
			} else {
				workloads = append(workloads,
					batches("full batches", etcd, n, true /* reads */),
					batches("full batches, no reads", etcd, n, false /* reads */),
				)
			}
			compare(name, etcd, workloads)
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
	newLock, client := w.open(etcd)
	prefix := newName()
	locks := make([]lock, n)
	for i := range locks {
		locks[i] = newLock(fmt.Sprint(prefix, "/", i))
	}

	run := repeat(n, func(i int) int64 {
		check(locks[i].acquire())
		check(locks[i].release())
		return 1
	})
	return workload{name: w.name, run: run, clients: []io.Closer{client}}
}

// repeat returns a function that calls f in a loop in each of n goroutines, and sums its results.
func repeat(n int, f func(goroutine int) int64) func(until time.Time) int64 {
	return func(until time.Time) int64 {
		var sum atomic.Int64
		var running sync.WaitGroup
		for i := range n {
			running.Go(func() {
				sum.Add(f(i)) // at least once, even if the goroutine starts late
				for time.Now().Before(until) {
					sum.Add(f(i))
				}
			})
		}
		running.Wait()
		return sum.Load()
	}
}

// compare runs the workloads in turn for several rounds, and prints the median of each column. The
// ratio is the first workload's throughput divided by the row's, within the same round. It closes
// the clients, which would otherwise keep reconnecting to a stopped cluster and slow later tables.
func compare(name string, etcd clientv3.Config, workloads []workload) {
	rounds := fullOrQuick(9, 1)
	length := fullOrQuick(time.Second, 50*time.Millisecond)

	results := make([]samples, len(workloads))
	for range rounds {
		for i, w := range workloads {
			results[i].measure(w, etcd, length)
		}
	}

	for _, w := range workloads {
		for _, client := range w.clients {
			check(client.Close())
		}
	}

	// Compute the ratios before median reorders the rates.
	ratios := make([][]float64, len(workloads))
	for i, s := range results {
		for round, rate := range s.rate {
			ratios[i] = append(ratios[i], results[0].rate[round]/rate)
		}
	}

	for i, s := range results {
		row(name, workloads[i].name,
			cell(median(s.rate), 0),
			cell(median(ratios[i]), 2),
			cell(median(s.clientCPU), 0),
			cell(median(s.serverCPU), 0),
			cell(median(s.groupSize), 1),
		)
		name = "" // only the first row names the case
	}
}

// samples are a workload's results, one for each round.
type samples struct {
	rate                 []float64 // pairs per second
	clientCPU, serverCPU []float64 // µs per pair
	groupSize            []float64 // operations per Raft proposal
}

// measure runs one round of a workload, and adds the results to s.
func (s *samples) measure(w workload, etcd clientv3.Config, length time.Duration) {
	warmUp := length / 4
	w.run(time.Now().Add(warmUp))

	before := usageOf(etcd)
	began := time.Now()
	pairs := float64(w.run(began.Add(length)))
	took := time.Since(began)
	after := usageOf(etcd)

	operations := 2 * pairs
	s.rate = append(s.rate, pairs/took.Seconds())
	s.clientCPU = append(s.clientCPU, (after.client-before.client)/pairs)
	s.serverCPU = append(s.serverCPU, (after.server-before.server)/pairs)
	s.groupSize = append(s.groupSize, operations/(after.proposals-before.proposals))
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
