// Package faults runs client processes against a real etcd cluster, while killing, pausing and
// partitioning both on a schedule derived from a seed. It then checks the results that the clients
// recorded against etcd's history. tests/simulation checks more rules, but only this package
// exercises real processes, clocks and networks.
//
//	go test -C tests ./faults -for 5m -seed 42
package faults

import (
	"flag"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/keys"
)

var (
	length = flag.Duration("for", 30*time.Second, "how long each test runs")
	seed   = flag.Uint64("seed", 1, "random seed for the fault schedule; odd seeds enable authentication")
)

const (
	ttl       = 5 * time.Second
	timeout   = 5 * time.Second
	processes = 4      // the number of concurrent clients
	members   = 3      // the size of the etcd cluster
	user      = "root" // if authentication is enabled
)

func TestMain(m *testing.M) {
	slog.SetLogLoggerLevel(slog.LevelError) // the clients warn about every injected failure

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
	t          *testing.T
	cluster    *etcdtest.Cluster
	etcd       *clientv3.Client
	password   string             // "" if authentication is disabled
	measure    bool               // the clients report their resource usage
	shareOnly  bool               // the clients call only Share
	faultsEnd  instant            // 0 if there are no faults
	partitions int                // what new clients get as config.Partitions
	networks   []etcdtest.Network // each slot's network path to etcd
	clients    []*process         // each slot's current client; owned by the client-fault goroutine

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

// affects reports whether the fault hit the client in this slot. The slot everyone matches any
// client.
func (f fault) affects(slot int) bool {
	return slot == everyone || f.slot == everyone || f.slot == slot
}

// lingering returns the fault as if it had ended later by d.
func (f fault) lingering(d time.Duration) fault {
	f.to = f.to.add(d)
	return f
}

func (f fault) overlaps(from, to instant) bool { return f.from < to && f.to > from }

// start starts the campaign's cluster and its clients.
func (c *campaign) start() {
	t := c.t
	c.partitions = partitions

	c.cluster = etcdtest.New(t, etcdtest.Options{
		Members:    members,
		Partitions: true,
		Heartbeat:  50 * time.Millisecond,
		Election:   500 * time.Millisecond,
		Flags:      []string{"--bcrypt-cost=4"},
	})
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
}

// connect returns an etcd client with a fresh auth token.
func (c *campaign) connect() *clientv3.Client {
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: c.cluster.Endpoints(),
		Username:  user,
		Password:  c.password,
		Logger:    c.etcd.GetLogger(),
	})
	require.NoError(c.t, err)
	c.t.Cleanup(func() { etcd.Close() })
	return etcd
}

func TestFaults(t *testing.T) {
	c := &campaign{t: t, faultsEnd: now().add(*length)}
	c.start()
	t.Logf("seed %d", *seed)

	// Members and clients fail on independent schedules, so their faults can overlap.
	var striking sync.WaitGroup
	end := time.Now().Add(*length)
	for lane, kinds := range [][]kind{c.memberFaults(), c.clientFaults()} {
		striking.Go(func() {
			random := rand.New(rand.NewPCG(*seed, uint64(lane)))
			c.strike(random, kinds, end)
		})
	}
	striking.Wait()

	c.unseal()
	c.checkShares()
	c.finish()
	c.check()
}

// In a rolling deploy that changes the partition count, the group switches once, and the two counts
// never work at the same time.
func TestRollingResize(t *testing.T) {
	c := &campaign{t: t, shareOnly: true}
	c.start()
	c.checkShares()

	const resized = 32
	c.partitions = resized
	for slot, old := range c.clients {
		c.clients[slot] = c.spawn(slot)
		c.awaitCountKey(c.clients[slot])
		c.stop(old)
	}
	c.checkShares()
	c.finish()

	h := c.history()
	h.check()
	require.Empty(t, h.broken)
	require.Equal(t, []int{partitions, resized}, h.countsInUse())
}

// awaitCountKey waits until a client has joined the Share group.
func (c *campaign) awaitCountKey(p *process) {
	isOwn := func(kv *mvccpb.KeyValue) bool { return strings.HasSuffix(string(kv.Value), fmt.Sprint(" ", p.number)) }
	etcdtest.EventuallyWithin(c.t, timeout, "the client has a count key", func() bool {
		resp, err := c.etcd.Get(c.t.Context(), keys.Counts(shared), clientv3.WithPrefix())
		return err == nil && slices.ContainsFunc(resp.Kvs, isOwn)
	})
}

// stop shuts a client down gracefully, and waits for it to exit.
func (c *campaign) stop(p *process) {
	p.in.Write([]byte(finishCommand))
	p.in.Close()
	etcdtest.ReceiveWithin(c.t, p.gone, 3*ttl+timeout)
	require.True(c.t, p.cmd.ProcessState.Success(), "client %d: %v", p.number, p.cmd.ProcessState)
}

// finish tells the clients to stop working, and checks that they leave no keys, no watches and at
// most one lease each. It then lets them exit, and checks that no leases remain.
func (c *campaign) finish() {
	const expiry = ttl + 3*time.Second // how long a killed client's lease may remain

	// If a client has died, the write fails, and so does a check below.
	for _, p := range c.clients {
		p.in.Write([]byte(finishCommand))
	}
	for _, p := range c.clients {
		etcdtest.ReceiveWithin(c.t, p.idle, 3*ttl+timeout)
	}

	etcdtest.EventuallyWithin(c.t, expiry, "no keys are left", func() bool {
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

	etcdtest.EventuallyWithin(c.t, expiry, "no leases are left", func() bool {
		resp, err := c.etcd.Leases(c.t.Context())
		return err == nil && len(resp.Leases) == 0
	})
}

// unseal revokes the long leases that keep partitions locked for minutes after a panic.
func (c *campaign) unseal() {
	granted, err := c.etcd.Leases(c.t.Context())
	require.NoError(c.t, err)

	for _, l := range granted.Leases {
		lease, err := c.etcd.TimeToLive(c.t.Context(), l.ID)
		require.NoError(c.t, err)
		if time.Duration(lease.GrantedTTL)*time.Second > time.Minute {
			_, err := c.etcd.Revoke(c.t.Context(), l.ID)
			require.NoError(c.t, err)
			c.t.Log("revoked a lease that kept a partition locked after a panic")
		}
	}
}

// checkShares checks that, within four TTLs, every partition is held and all clients hold the same
// number.
func (c *campaign) checkShares() {
	etcdtest.EventuallyWithin(c.t, 4*ttl, "all clients have even shares", func() bool {
		slots, err := c.etcd.Get(c.t.Context(), keys.Slots(keys.SlotQueue(shared)), clientv3.WithPrefix())
		if err != nil || len(slots.Kvs) != c.partitions {
			return false
		}

		heldBy := map[string]int{}
		for _, kv := range slots.Kvs {
			heldBy[string(kv.Value)]++
		}
		for _, p := range c.clients {
			if heldBy[fmt.Sprint(p.number)] != c.partitions/processes {
				return false
			}
		}
		return true
	})
}
