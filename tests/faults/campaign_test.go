// Package faults runs client processes against a real etcd cluster, while killing, pausing and
// partitioning both on a schedule derived from a seed. It then checks the results that the clients
// recorded against etcd's history. tests/simulation checks more rules, but only this package
// exercises real processes, clocks and networks.
//
//	go test -C tests ./faults -for 5m -seed 42
package faults

import (
	"flag"
	"math/rand/v2"
	"os"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

var (
	length = flag.Duration("for", 30*time.Second, "how long each test runs")
	seed   = flag.Uint64("seed", 1, "random seed for the fault schedule; odd seeds enable authentication")
)

const (
	ttl       = 5 * time.Second
	timeout   = 5 * time.Second
	processes = 4 // the number of concurrent clients
)

func TestMain(m *testing.M) {
	if config := os.Getenv(clientEnv); config != "" {
		runClient(config)
		return
	}
	flag.Parse()
	etcdtest.Main(m)
}

// A campaign is one test run: an etcd cluster, its clients, and the faults injected so far. Each
// client runs in a numbered slot, and a killed client is replaced in the same slot.
type campaign struct {
	t        *testing.T
	cluster  *etcdtest.Cluster
	etcd     *clientv3.Client
	password string             // "" if authentication is disabled
	measure  bool               // the clients report their resource usage
	storm    instant            // when the faults end; 0 if there are none
	networks []etcdtest.Network // each slot's network path to etcd
	clients  []*process         // each slot's current client; owned by the client-fault goroutine

	mu     sync.Mutex // guards the fields below
	all    []*process
	faults []fault
}

// A fault is a period in which etcd or a client could not work normally.
type fault struct {
	what     string
	slot     int // the affected client's slot, or everyone
	from, to instant
}

// everyone is the slot of a fault that affects all clients.
const everyone = -1

func newCampaign(t *testing.T, measure bool) *campaign {
	c := &campaign{t: t, measure: measure}
	if !measure {
		c.storm = now().add(*length)
	}
	options := etcdtest.Options{
		Members: 3, Partitions: true, Heartbeat: 50 * time.Millisecond, Election: 500 * time.Millisecond, Flags: []string{"--bcrypt-cost=4"},
	}
	c.cluster = etcdtest.New(t, options)
	c.etcd = etcdtest.Connect(t, c.cluster.Endpoints())
	if *seed%2 == 1 {
		etcdtest.EnableAuth(t, c.etcd, nil)
		c.password = etcdtest.PasswordOf(user)
		c.etcd = c.connect()
	}
	for slot := range processes {
		c.networks = append(c.networks, etcdtest.NewNetwork(t, c.cluster.Endpoints()))
		c.clients = append(c.clients, c.spawn(slot))
	}
	return c
}

// connect returns an etcd client with a fresh auth token.
func (c *campaign) connect() *clientv3.Client {
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: c.cluster.Endpoints(), Username: user, Password: c.password, Logger: c.etcd.GetLogger(),
	})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { etcd.Close() })
	return etcd
}

const user = "root"

func TestFaults(t *testing.T) {
	c := newCampaign(t, false)
	t.Logf("seed %d", *seed)
	var striking sync.WaitGroup
	end := time.Now().Add(*length)
	for lane, kinds := range [][]kind{c.memberFaults(), c.clientFaults()} {
		striking.Go(func() { c.strike(rand.New(rand.NewPCG(*seed, uint64(lane))), kinds, end) })
	}
	striking.Wait()
	c.unseal()
	c.checkShares()
	c.finish()
	c.check()
}

// A kind is a type of fault. do injects it, and returns when it is over. which is a random number
// that selects the member or client.
type kind struct {
	what string
	hurt func(which int) int // returns the slot that may see errors and lose locks, or none
	do   func(which int, length time.Duration) error
}

// none is the slot of a fault that must cause no errors and no lost locks.
const none = -2

func nobody(int) int      { return none }
func everybody(int) int   { return everyone }
func client(slot int) int { return slot }

// strike injects faults one at a time until end. It uses every kind once before repeating any.
func (c *campaign) strike(r *rand.Rand, kinds []kind, end time.Time) {
	for {
		for _, i := range r.Perm(len(kinds)) {
			pause, which, length := upTo(r, 2*time.Second), r.Int(), ttl/5+upTo(r, ttl/5)
			if time.Now().Add(pause).After(end) || c.t.Failed() {
				return
			}
			time.Sleep(pause)
			k, from := kinds[i], now()
			err := k.do(which, length)
			c.t.Logf("%s, %d, for %v", k.what, which%12, now().sub(from))
			if err != nil {
				c.t.Errorf("%s: %v", k.what, err)
				return
			}
			if slot := k.hurt(which % processes); slot != none {
				c.note(fault{k.what, slot, from, now()})
			}
		}
	}
}

func (c *campaign) note(f fault) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.faults = append(c.faults, f)
}

// memberFaults returns the faults that affect etcd members. Locks must survive any fault of a
// single member. A paused member resumes before the leases that it knows about expire, because an
// etcd leader that is paused for longer may revoke live leases.
func (c *campaign) memberFaults() []kind {
	type change = func(c *etcdtest.Cluster, members ...int) error
	strikeOne := func(begin, end change) func(int, time.Duration) error {
		return func(which int, length time.Duration) error {
			member := which % len(c.cluster.Endpoints())
			if err := begin(c.cluster, member); err != nil {
				return err
			}
			time.Sleep(length)
			return end(c.cluster, member)
		}
	}
	kinds := []kind{
		{"member killed", nobody, strikeOne((*etcdtest.Cluster).Kill, (*etcdtest.Cluster).Start)},
		{"member frozen", nobody, strikeOne((*etcdtest.Cluster).Freeze, (*etcdtest.Cluster).Thaw)},
		{"member partitioned from its peers", nobody, strikeOne((*etcdtest.Cluster).Isolate, (*etcdtest.Cluster).Join)},
		{"two members killed", everybody, func(which int, length time.Duration) error {
			members := []int{which % 3, (which + 1) % 3}
			if err := c.cluster.Kill(members...); err != nil {
				return err
			}
			time.Sleep(2 * length)
			return c.cluster.Start(members...)
		}},
	}
	if c.password == "" { // Wipe is run by the cluster helper, which does not have the password
		kinds = append(kinds, kind{"member replaced by an empty one", nobody, strikeOne((*etcdtest.Cluster).Kill, func(c *etcdtest.Cluster, members ...int) error {
			return c.Wipe(members[0])
		})})
	}
	return kinds
}

// clientFaults returns the faults that affect one client or its connections.
func (c *campaign) clientFaults() []kind {
	network := func(change func(n etcdtest.Network, which int), longer time.Duration) func(int, time.Duration) error {
		return func(which int, length time.Duration) error {
			n := c.networks[which%processes]
			change(n, which/processes%len(n))
			time.Sleep(longer + length)
			n.Heal()
			return nil
		}
	}
	// bug makes a client's Share callback panic or exit, which the rules treat like a kill.
	bug := func(line string) func(int, time.Duration) error {
		return func(which int, _ time.Duration) error {
			slot := which % processes
			p := c.clients[slot]
			p.killed = now()
			if _, err := p.in.Write([]byte(line)); err != nil {
				return err
			}
			select {
			case <-p.gone:
			case <-time.After(timeout):
				// No callback is running, because earlier panics have locked all the partitions for
				// minutes.
				p.kill()
			}
			c.clients[slot] = c.spawn(slot)
			return nil
		}
	}
	return []kind{
		{kill, client, bug(panics)}, {kill, client, bug(exits)},
		{kill, client, func(which int, _ time.Duration) error {
			slot := which % processes
			c.clients[slot].kill()
			c.clients[slot] = c.spawn(slot)
			return nil
		}},
		{"client stopped", client, func(which int, length time.Duration) error {
			p := c.clients[which%processes]
			if err := p.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
				return err
			}
			time.Sleep(ttl + length)
			return p.cmd.Process.Signal(syscall.SIGCONT)
		}},
		{"client partitioned", client, network(func(n etcdtest.Network, _ int) { n.Swallow() }, ttl)},
		{"responses to a client dropped", client, network(func(n etcdtest.Network, _ int) { n.Swallow(etcdtest.ToClient) }, ttl)},
		{"one member unreachable from a client", nobody, network(func(n etcdtest.Network, member int) { n[member].Swallow() }, 0)},
		{"connections reset", nobody, network(func(n etcdtest.Network, _ int) { n.Cut() }, 0)},
		{"slow network", nobody, network(func(n etcdtest.Network, _ int) { n.Jitter(5*time.Millisecond, 50*time.Millisecond) }, 0)},
		{"low bandwidth", nobody, network(func(n etcdtest.Network, _ int) { n.Throttle(64 << 10) }, 0)},
	}
}

// finish tells the clients to stop working, and checks that they leave no keys, no watches and at
// most one lease each. It then lets them exit, and checks that no leases remain.
func (c *campaign) finish() {
	for _, p := range c.clients {
		p.in.Write([]byte("finish\n")) // if the client has died, its exit status is reported below
	}
	for _, p := range c.clients {
		etcdtest.ReceiveWithin(c.t, p.idle, 3*ttl+timeout)
	}
	etcdtest.EventuallyWithin(c.t, ttl+3*time.Second, "no keys are left", func() bool {
		resp, err := c.etcd.Get(c.t.Context(), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		return err == nil && resp.Count == 0
	})
	etcdtest.EventuallyWithin(c.t, 2*ttl, "each client has at most one lease and no watches", func() bool {
		granted, err := c.etcd.Leases(c.t.Context())
		if err != nil {
			return false
		}
		watchers, err := etcdtest.Metric(c.t.Context(), "etcd_debugging_mvcc_watcher_total", c.cluster.Endpoints()...)
		return err == nil && len(granted.Leases) <= processes && watchers == 0
	})
	for _, p := range c.clients {
		p.in.Close()
	}
	for _, p := range c.clients {
		etcdtest.ReceiveWithin(c.t, p.gone, 2*timeout)
		require.True(c.t, p.cmd.ProcessState.Success(), "client %d: %v", p.number, p.cmd.ProcessState)
	}
	etcdtest.EventuallyWithin(c.t, ttl+3*time.Second, "no leases are left", func() bool {
		resp, err := c.etcd.Leases(c.t.Context())
		return err == nil && len(resp.Leases) == 0
	})
}
