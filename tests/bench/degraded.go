package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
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
	begin fault
}

// A fault affects a three-member cluster from when it is called until stop is.
type fault func(c *etcdtest.Cluster, leader int) (stop func())

// A selector picks the members that a fault affects.
type selector func(leader int) (members []int)

func allMembers(int) []int         { return []int{0, 1, 2} }
func theLeader(leader int) []int   { return []int{leader} }
func oneFollower(leader int) []int { return []int{(leader + 1) % 3} }

var troubles = []trouble{
	{name: "healthy", begin: noFault},
	{name: "members run 18% of the time", begin: throttle(allMembers, 0.18)},
	{name: "members run 15% of the time", begin: throttle(allMembers, 0.15)},
	{name: "members run 12% of the time", begin: throttle(allMembers, 0.12)},
	{name: "the leader runs 15% of the time", begin: throttle(theLeader, 0.15)},
	{name: "one follower runs 2% of the time", begin: throttle(oneFollower, 0.02)},
	{name: "one follower frozen", begin: freeze(oneFollower), hangs: true},
	{name: "the leader frozen", begin: freeze(theLeader), hangs: true},
}

func noFault(*etcdtest.Cluster, int) (stop func()) { return func() {} }

func freeze(pick selector) fault {
	return func(c *etcdtest.Cluster, leader int) (stop func()) {
		members := pick(leader)
		check(c.Freeze(members...))
		return func() { check(c.Thaw(members...)) }
	}
}

// throttle lets members run for only a share of every 100 ms, as a container's CPU limit does.
func throttle(pick selector, share float64) fault {
	const period = 100 * time.Millisecond
	frozenFor := time.Duration((1 - share) * float64(period))
	thawedFor := time.Duration(share * float64(period))

	return func(c *etcdtest.Cluster, leader int) (stop func()) {
		members := pick(leader)
		running, cancel := context.WithCancel(ctx)
		var throttling sync.WaitGroup
		throttling.Go(func() {
			for running.Err() == nil {
				check(c.Freeze(members...))
				time.Sleep(frozenFor)
				check(c.Thaw(members...))
				time.Sleep(thawedFor)
			}
		})

		return func() {
			cancel()
			throttling.Wait()
		}
	}
}

// A caller acquires and releases a free lock, over its own connection.
type caller struct {
	call  func(name string) error
	close func() error
}

func lockerCaller(config clientv3.Config) caller {
	c := newLocker(config)
	call := func(name string) error {
		ran, err := c.TryDo(ctx, name, "bench", func(context.Context, int64) error { return nil })
		if err == nil && !ran {
			return errHeld
		}
		return err
	}
	return caller{call: call, close: c.Close}
}

// mutexCaller gives each request the same 5 s that locker does by default.
func mutexCaller(config clientv3.Config) caller {
	session := newSession(config)
	within := func(request func(context.Context) error) error {
		ctx, cancel := context.WithTimeout(ctx, requestTimeout)
		defer cancel()
		return request(ctx)
	}
	call := func(name string) error {
		m := concurrency.NewMutex(session, name)
		if err := within(m.TryLock); err != nil {
			return err
		}
		return within(m.Unlock)
	}
	return caller{call: call, close: session.Client().Close}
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
	header("cluster", "client", "calls", "failed", "last failure, s",
		"median, ms", "p99, ms", "slowest, ms", "proposals per call", "RPCs per call")
	for _, t := range troubles {
		clients := fullOrQuick(200, 10)
		length := fullOrQuick(15*time.Second, 500*time.Millisecond)
		if t.hangs && !*quick {
			length *= 2 // gRPC keepalives take 13 s to drop a member
		}

		measure := func(client string, connect func(clientv3.Config) caller) {
			if selected(t.name + ", " + client) {
				cells := endure(t, connect, clients, length)
				row(append([]string{t.name, client}, cells...)...)
			}
		}
		measure("locker", lockerCaller)
		measure("`Mutex`", mutexCaller)
		if t.hangs {
			measure("`Mutex`, no keepalives", withoutKeepalives)
		}
	}
}

// endure runs the clients against a new cluster that has the trouble, and returns the cells of a
// row.
func endure(t trouble, connect func(clientv3.Config) caller, clients int, length time.Duration) []string {
	cluster := startSingleThreaded()
	defer func() { check(cluster.Close()) }()
	config := configOf(cluster)
	leader, err := cluster.Leader() // not possible once authentication is enabled
	check(err)
	if *login {
		config = enableAuth(config)
	}

	const maxConnecting = 8
	callers := make([]caller, clients)
	syncutil.For(clients, maxConnecting, func(i int) { callers[i] = connect(config) })
	// An error only means that a lease is left behind, in a cluster that is about to be deleted.
	defer syncutil.ForEach(callers, clients, func(c caller) { c.close() })

	proposalsBefore, rpcsBefore := load(cluster)
	stop := t.begin(cluster, leader)
	results := callRepeatedly(callers, length)
	stop()
	proposalsAfter, rpcsAfter := load(cluster)

	calls := len(results.took)
	return []string{
		fmt.Sprint(calls),
		fmt.Sprint(results.failed),
		cell(results.lastFailure.Seconds(), 0),
		cell(median(results.took), 0),
		cell(quantile(results.took, 0.99), 0),
		cell(slices.Max(results.took), 0),
		cell((proposalsAfter-proposalsBefore)/float64(calls), 2),
		cell((rpcsAfter-rpcsBefore)/float64(calls), 2),
	}
}

// startSingleThreaded starts a cluster whose members have one thread each.
func startSingleThreaded() *etcdtest.Cluster {
	threads := os.Getenv("GOMAXPROCS")
	check(os.Setenv("GOMAXPROCS", "1")) // the members inherit it
	cluster, err := etcdtest.Start(ctx, etcdtest.Options{Members: 3, Etcd: strings.Fields(*server)})
	restoreErr := os.Setenv("GOMAXPROCS", threads)
	check(errors.Join(err, restoreErr))
	return cluster
}

type callResults struct {
	took        []float64 // in ms, including the calls that failed
	failed      int
	lastFailure time.Duration // when the last failed call returned
}

// callRepeatedly has each caller make calls for the given time, and at least one.
func callRepeatedly(callers []caller, length time.Duration) callResults {
	var mu sync.Mutex // guards results
	var results callResults

	start := time.Now()
	syncutil.For(len(callers), len(callers), func(i int) {
		for n := 0; n == 0 || time.Since(start) < length; n++ {
			time.Sleep(rand.N(time.Second))
			began := time.Now()
			err := callers[i].call(fmt.Sprint("bench/degraded/", i, "/", n))

			mu.Lock()
			results.took = append(results.took, milliseconds(time.Since(began)))
			if err != nil {
				results.failed++
				results.lastFailure = time.Since(start)
			}
			mu.Unlock()
		}
	})
	return results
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
