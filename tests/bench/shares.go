package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
)

// shares measures how long it takes after a replica joins, shuts down or crashes until every
// partition has a worker and the partitions are evenly distributed again.
func shares() {
	header("partitions", "a replica starts", "shuts down", "crashes")
	for _, partitions := range []int{64, 1000, 16384} {
		sharesOf(partitions)
	}
}

func sharesOf(partitions int) {
	const replicas = 5
	rounds := fullOrQuick(3, 1)

	f := newFleet(fmt.Sprint("bench/shares/", partitions), partitions)
	var all []*replica
	for range replicas {
		all = append(all, f.start())
	}
	f.await(replicas)

	var joins, ends, crashes []float64 // in seconds
	measure := func(seconds *[]float64, replicasAfter int, change func()) {
		began := time.Now()
		change()
		f.await(replicasAfter)
		*seconds = append(*seconds, time.Since(began).Seconds())
	}
	for range rounds {
		measure(&joins, replicas+1, func() { all = append(all, f.start()) })
		measure(&ends, replicas, func() { go all[0].end() })
		measure(&crashes, replicas-1, func() { go all[1].crash() })

		// Two replicas have gone and only one has joined.
		all = append(all[2:], f.start())
		f.await(replicas)
	}
	row(fmt.Sprint(partitions), cell(median(joins), 2), cell(median(ends), 2), cell(median(crashes), 2))

	for _, r := range all {
		r.end()
	}
}

// A fleet is a set of replicas that share partitions.
type fleet struct {
	name       string
	partitions int

	mu      sync.Mutex       // guards working
	working map[*replica]int // number of partitions per replica
}

func newFleet(name string, partitions int) *fleet {
	return &fleet{name: name, partitions: partitions, working: map[*replica]int{}}
}

// A replica is a call to Share, with its own client and connection.
type replica struct {
	etcd   *clientv3.Client
	client locker.Client
	cancel context.CancelFunc
	ended  chan struct{} // closed when Share has returned
}

func (f *fleet) start() *replica {
	config := locker.Config(etcd.Endpoints, requestTimeout)
	config.Logger = etcd.Logger
	cli, err := clientv3.New(config)
	check(err)

	r := &replica{etcd: cli, ended: make(chan struct{})}
	r.client, err = locker.NewFromClient(ctx, cli, ttl)
	check(err)

	ctx, cancel := context.WithCancel(ctx)
	r.cancel = cancel
	go func() {
		defer close(r.ended)
		r.client.Share(ctx, f.name, "bench", f.partitions, func(ctx context.Context, _ int, _ int64) error {
			f.note(r, 1)
			<-ctx.Done()
			f.note(r, -1)
			return nil
		})
	}()
	return r
}

func (r *replica) end() {
	r.cancel()
	<-r.ended
	r.client.Close()
	r.etcd.Close()
}

// crash closes the connection before it stops the replica, so that nothing is released in etcd.
func (r *replica) crash() {
	r.etcd.Close()
	r.end()
}

// note adjusts the number of partitions that r is working on.
func (f *fleet) note(r *replica, more int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.working[r] += more
	if f.working[r] == 0 {
		delete(f.working, r)
	}
}

// await blocks until the fleet is balanced with the given number of replicas.
func (f *fleet) await(replicas int) {
	for !f.balanced(replicas) {
		time.Sleep(time.Millisecond)
	}
}

// balanced reports whether all partitions are evenly distributed over the given number of replicas.
func (f *fleet) balanced(replicas int) bool {
	f.mu.Lock()
	defer f.mu.Unlock()

	roundedDown := f.partitions / replicas
	roundedUp := (f.partitions + replicas - 1) / replicas
	total := 0
	for _, n := range f.working {
		if n != roundedDown && n != roundedUp {
			return false
		}
		total += n
	}
	return len(f.working) == replicas && total == f.partitions
}
