package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"regexp"
	"strings"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A trouble slows down a cluster, or one of its members, until it is stopped.
type trouble struct {
	name  string
	hangs bool // a member never responds, so gRPC keepalives make a difference
	begin func(c *etcdtest.Cluster, leader int) (stop func())
}

var troubles = []trouble{
	{"healthy", false, func(*etcdtest.Cluster, int) func() { return func() {} }},
	{"members run 18% of the time", false, func(c *etcdtest.Cluster, _ int) func() { return throttle(c, 0.18, 0, 1, 2) }},
	{"members run 15% of the time", false, func(c *etcdtest.Cluster, _ int) func() { return throttle(c, 0.15, 0, 1, 2) }},
	{"members run 12% of the time", false, func(c *etcdtest.Cluster, _ int) func() { return throttle(c, 0.12, 0, 1, 2) }},
	{"the leader runs 15% of the time", false, func(c *etcdtest.Cluster, leader int) func() { return throttle(c, 0.15, leader) }},
	{"one follower runs 2% of the time", false, func(c *etcdtest.Cluster, leader int) func() { return throttle(c, 0.02, (leader+1)%3) }},
	{"one follower frozen", true, func(c *etcdtest.Cluster, leader int) func() { return freeze(c, (leader+1)%3) }},
	{"the leader frozen", true, func(c *etcdtest.Cluster, leader int) func() { return freeze(c, leader) }},
}

func freeze(c *etcdtest.Cluster, member int) (stop func()) {
	check(c.Freeze(member))
	return func() { check(c.Thaw(member)) }
}

// throttle lets members run for only a share of every 100 ms, as a container's CPU limit does.
func throttle(c *etcdtest.Cluster, share float64, members ...int) (stop func()) {
	const period = 100 * time.Millisecond
	running, cancel := context.WithCancel(ctx)
	var throttling sync.WaitGroup
	throttling.Go(func() {
		for running.Err() == nil {
			check(c.Freeze(members...))
			time.Sleep(time.Duration((1 - share) * float64(period)))
			check(c.Thaw(members...))
			time.Sleep(time.Duration(share * float64(period)))
		}
	})
	return func() {
		cancel()
		throttling.Wait()
	}
}

// A caller acquires and releases a free lock, over its own connection.
type caller struct {
	call  func(name string) error
	close func() error
}

func lockerCaller(config clientv3.Config) caller {
	c := newLocker(config)
	return caller{func(name string) error {
		ran, err := c.TryDo(ctx, name, "bench", func(context.Context, int64) error { return nil })
		if err == nil && !ran {
			return errHeld
		}
		return err
	}, c.Close}
}

// mutexCaller gives each request the same 5 s that locker does by default.
func mutexCaller(config clientv3.Config) caller {
	cli, err := clientv3.New(config)
	check(err)
	session, err := concurrency.NewSession(cli, concurrency.WithTTL(ttl))
	check(err)
	within := func(request func(context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		return request(ctx)
	}
	return caller{func(name string) error {
		m := concurrency.NewMutex(session, name)
		if err := within(m.TryLock); err != nil {
			return err
		}
		return within(m.Unlock)
	}, cli.Close}
}

// withoutKeepalives is like mutexCaller, but turns gRPC keepalives off, which is clientv3's
// default.
func withoutKeepalives(config clientv3.Config) caller {
	config.DialKeepAliveTime = 0
	return mutexCaller(config)
}

// degraded compares locker with etcd's Mutex on a slow or failing cluster. Each client acquires and
// releases a new lock about twice a second.
func degraded() {
	header("cluster", "client", "calls", "failed", "last failure, s", "median, ms", "p99, ms", "slowest, ms", "proposals per call", "RPCs per call")
	for _, t := range troubles {
		clients, length := 200, 15*time.Second
		switch {
		case *quick:
			clients, length = 10, 500*time.Millisecond
		case t.hangs: // gRPC keepalives take 13 s to drop a member
			length *= 2
		}
		measure := func(client string, connect func(clientv3.Config) caller) {
			if regexp.MustCompile(*rows).MatchString(t.name + ", " + client) {
				row(append([]string{t.name, client}, endure(t, connect, clients, length)...)...)
			}
		}
		measure("locker", lockerCaller)
		if measure("`Mutex`", mutexCaller); t.hangs {
			measure("`Mutex`, no keepalives", withoutKeepalives)
		}
	}
}

// endure runs the clients against a new cluster whose members have one thread each, and returns the
// cells of a row.
func endure(t trouble, connect func(clientv3.Config) caller, clients int, length time.Duration) []string {
	threads := os.Getenv("GOMAXPROCS")
	check(os.Setenv("GOMAXPROCS", "1"))
	cluster, err := etcdtest.Start(ctx, etcdtest.Options{Members: 3, Etcd: strings.Fields(*server)})
	check(errors.Join(err, os.Setenv("GOMAXPROCS", threads)))
	defer func() { check(cluster.Close()) }()
	config, callers := configOf(cluster), make([]caller, clients)
	leader, err := cluster.Leader() // not possible once authentication is enabled
	check(err)
	if *login {
		config = enableAuth(config)
	}
	syncutil.For(clients, 8, func(i int) { callers[i] = connect(config) })
	// An error only means that a lease is left behind, in a cluster that is about to be deleted.
	defer syncutil.ForEach(callers, clients, func(c caller) { c.close() })

	proposals, rpcs := load(cluster)
	stop, start := t.begin(cluster, leader), time.Now()
	var mu sync.Mutex // guards the variables below
	var took []float64
	var lastFailure time.Duration // when the last failed call returned
	failed := 0
	syncutil.For(clients, clients, func(i int) {
		for n := 0; n == 0 || time.Since(start) < length; n++ {
			time.Sleep(rand.N(time.Second))
			began := time.Now()
			err := callers[i].call(fmt.Sprint("bench/degraded/", i, "/", n))
			mu.Lock()
			if took = append(took, time.Since(began).Seconds()*1000); err != nil {
				failed, lastFailure = failed+1, time.Since(start)
			}
			mu.Unlock()
		}
	})
	stop()
	proposalsAfter, rpcsAfter := load(cluster)
	calls := float64(len(took))
	return []string{
		fmt.Sprint(len(took)), fmt.Sprint(failed), fmt.Sprintf("%.0f", lastFailure.Seconds()),
		fmt.Sprintf("%.0f", quantile(took, 0.5)), fmt.Sprintf("%.0f", quantile(took, 0.99)), fmt.Sprintf("%.0f", took[len(took)-1]),
		fmt.Sprintf("%.2f", (proposalsAfter-proposals)/calls), fmt.Sprintf("%.2f", (rpcsAfter-rpcs)/calls),
	}
}

// enableAuth enables authentication, and returns config with the root user's credentials.
func enableAuth(config clientv3.Config) clientv3.Config {
	cli, err := clientv3.New(config)
	check(err)
	defer cli.Close()
	config.Username, config.Password = "root", etcdtest.PasswordOf("root")
	_, err = cli.UserAdd(ctx, config.Username, config.Password)
	check(err)
	_, err = cli.UserGrantRole(ctx, config.Username, "root")
	check(err)
	_, err = cli.AuthEnable(ctx)
	check(err)
	return config
}

// load returns how many proposals the cluster has committed, and how many RPCs it has received.
func load(c *etcdtest.Cluster) (proposals, rpcs float64) {
	for _, endpoint := range c.Endpoints() {
		metrics, err := etcdtest.Metrics(ctx, endpoint)
		check(err)
		proposals = max(proposals, metrics["etcd_server_proposals_committed_total"])
		for series, n := range metrics {
			if strings.HasPrefix(series, "grpc_server_started_total") {
				rpcs += n
			}
		}
	}
	return proposals, rpcs
}
