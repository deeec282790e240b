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
	rounds := 3
	if *quick {
		rounds = 1
	}
	f := &fleet{name: fmt.Sprint("bench/shares/", partitions), partitions: partitions, working: map[*replica]int{}}
	var all []*replica
	for range replicas {
		all = append(all, f.start())
	}
	f.await(replicas)
	var joins, ends, crashes []float64 // in seconds
	measure := func(seconds *[]float64, replicas int, change func()) {
		began := time.Now()
		change()
		f.await(replicas)
		*seconds = append(*seconds, time.Since(began).Seconds())
	}
	for range rounds {
		measure(&joins, replicas+1, func() { all = append(all, f.start()) })
		measure(&ends, replicas, func() { go all[0].end() })
		measure(&crashes, replicas-1, func() { go all[1].crash() })
		all = append(all[2:], f.start())
		f.await(replicas)
	}
	cell := func(seconds []float64) string { return fmt.Sprintf("%.2f", quantile(seconds, 0.5)) }
	row(fmt.Sprint(partitions), cell(joins), cell(ends), cell(crashes))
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

type replica struct {
	etcd   *clientv3.Client
	client locker.Client
	cancel context.CancelFunc
	ended  chan struct{}
}

func (f *fleet) start() *replica {
	config := locker.Config(etcd.Endpoints, 5*time.Second)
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

// await blocks until all partitions are evenly distributed over the given number of replicas.
func (f *fleet) await(replicas int) {
	for ; ; time.Sleep(time.Millisecond) {
		f.mu.Lock()
		all, even := 0, len(f.working) == replicas
		for _, n := range f.working {
			all += n
			even = even && (n == f.partitions/replicas || n == (f.partitions+replicas-1)/replicas)
		}
		f.mu.Unlock()
		if even && all == f.partitions {
			return
		}
	}
}
