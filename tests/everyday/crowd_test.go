package everyday

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A crowd is many clients with one setup, on a cluster with a finite capacity.
type crowd struct {
	*world
	virtual *virtualCluster
	setup   setup
	clients []locker.Client
	locks   []locker.Report // one for each client
}

// withCrowds runs a test with an empty crowd for each setup, or for each that has a password.
func withCrowds(t *testing.T, s situation, test func(t *testing.T, c *crowd)) {
	for _, setup := range virtualSetups(s) {
		t.Run(setup.name, func(t *testing.T) {
			t.Parallel()
			simnet.Run(t, func(t *testing.T) {
				cluster := newVirtualCluster(t, s)
				test(t, &crowd{world: newWorld(t, cluster, setup.auth), virtual: cluster, setup: setup})
			})
		})
	}
}

// start starts n clients, one every gap. Each acquires a lock and keeps it.
func (c *crowd) start(n int, gap, ttl time.Duration) {
	c.clients = make([]locker.Client, n)
	c.locks = make([]locker.Report, n)
	syncutil.For(n, n, func(i int) {
		time.Sleep(time.Duration(i) * gap)
		client, err := c.connect(ttl)
		if !assert.NoError(c.t, err, "client %d", i) {
			return
		}
		c.t.Cleanup(func() { client.Close() })

		c.clients[i] = client
		c.locks[i] = client.Lock(c.newName(), ours, nil)
		assert.NoError(c.t, c.locks[i].Err, "client %d", i)
	})

	if c.t.Failed() {
		c.t.FailNow()
	}
}

func (c *crowd) connect(ttl time.Duration) (locker.Client, error) {
	newClient, err := c.setup.constructor(c.world, subjects, ttl)
	if err != nil {
		return locker.Client{}, err
	}
	return newClient(context.Background())
}

func (c *crowd) lost() (n int) {
	for _, lock := range c.locks {
		if !lock.Held() {
			n++
		}
	}
	return n
}

func (c *crowd) resends() (n int64) {
	for _, client := range c.clients {
		n += client.Stats().Hedges
	}
	return n
}

// logins returns the number of logins since the counts were last reset, and resets them.
func (c *crowd) logins() int { return c.virtual.takeSent()["Authenticate"] }

// resetCounts forgets the messages that the clients have sent so far.
func (c *crowd) resetCounts() { c.virtual.takeSent() }

// slowLogins makes the members share one core, and each login take d of it. A small crowd then
// loads the cluster as much as a large one does in reality.
func (c *crowd) slowLogins(d time.Duration) {
	core := make(chan struct{}, 1)
	for _, m := range c.virtual.members {
		m.cores = core
	}
	c.virtual.loginTime.Store(int64(d))
}

// A tally is the outcome of [crowd.work].
type tally struct {
	calls   int
	failed  int
	slowest time.Duration
}

// work has each client acquire and release a new lock about twice a second, for d.
func (c *crowd) work(d time.Duration) tally {
	var mu sync.Mutex // guards all
	var all tally
	count := func(took time.Duration, err error) {
		mu.Lock()
		defer mu.Unlock()

		all.calls++
		if err != nil {
			all.failed++
		}
		all.slowest = max(all.slowest, took)
	}

	end := time.Now().Add(d)
	syncutil.For(len(c.clients), len(c.clients), func(i int) {
		random := newRandom(uint64(i))
		for time.Now().Before(end) {
			pause := random.N(time.Second)
			time.Sleep(pause)

			began := time.Now()
			err := ran(c.clients[i].TryDo(c.t.Context(), c.newName(), ours, noWork))
			count(time.Since(began), err)
		}
	})
	return all
}

// dials returns how many connections the clients have opened, and how many of those are open now.
func (c *crowd) dials() (all, open int) {
	for _, m := range c.virtual.members {
		r := m.routes[subjects]
		r.mu.Lock()
		all += len(r.conns)
		open += int(r.open.Load())
		r.mu.Unlock()
	}
	return all, open
}
