package everyday

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A group is a set of clients whose network fails together.
type group int

const (
	subjects   group = iota // the clients under test
	holders                 // the rival of the paused calls
	bystanders              // all other clients
	groups
)

const members = 3

// A cluster is three etcd members, real or in memory, and the network that leads to them.
type cluster interface {
	endpoints(group) []string
	adminEndpoints() []string // need no certificate
	leader() int

	// issueCertificate returns a client certificate that names the service's user.
	issueCertificate() identity

	stop(member int)     // shuts down gracefully, as on SIGTERM
	kill(members ...int) // crashes, as on SIGKILL
	start(members ...int)
	freeze(member int) // stops the process, as on SIGSTOP; its connections stay open
	thaw(member int)
	isolate(member int) // partitions from all peers, but not from clients
	rejoin(member int)

	stall(group) // delivers no more traffic until heal
	sever(group) // also closes the group's connections and refuses new ones
	heal(group)

	// complaints returns the failed RPCs and the logged warnings since the last call.
	complaints() []string
}

// holderTTL is the TTL of the paused calls' rival in situations that take it away.
const holderTTL = 5 * time.Second

// A world is a cluster with everything that its trials share.
type world struct {
	cluster
	t        *testing.T
	auth     auth
	identity identity         // zero unless the service authenticates by certificate
	duration time.Duration    // how long a situation lasts at least
	spread   time.Duration    // the trials connect, and later call, at random times within this period
	admin    *clientv3.Client // logged in as root
	rival    locker.Client
	holder   locker.Client // the rival of the paused calls
	names    atomic.Int64
	struck   chan struct{} // closed once the failure is in place, in situations with quorum
	settled  chan struct{} // closed once the clients have had time to fail over
}

func newWorld(t *testing.T, c cluster, auth auth) *world {
	w := &world{
		cluster: c,
		t:       t,
		auth:    auth,
		struck:  make(chan struct{}),
		settled: make(chan struct{}),
	}

	config := locker.Config(c.adminEndpoints(), timeout)
	if auth != anonymous {
		cli := w.connectEtcd(config)
		etcdtest.EnableAuth(t, cli, map[string][]string{user: {prefix}})
		w.awaitAuth()
		config.Username = "root"
		config.Password = etcdtest.PasswordOf("root")
	}
	w.admin = w.connectEtcd(config)

	if auth == certificate {
		w.identity = c.issueCertificate()
	}
	return w
}

// awaitAuth returns once every member has enabled authentication. A linearizable read waits for
// that, and is then rejected.
func (w *world) awaitAuth() {
	for _, endpoint := range w.adminEndpoints() {
		cli := w.connectEtcd(locker.Config([]string{endpoint}, timeout))
		_, err := cli.Get(w.t.Context(), prefix)
		require.Error(w.t, err)
	}
}

func (w *world) connectEtcd(config clientv3.Config) *clientv3.Client {
	cli, err := clientv3.New(config)
	require.NoError(w.t, err)
	w.t.Cleanup(func() { cli.Close() })
	return cli
}

func (w *world) connectRival(g group, ttl time.Duration) locker.Client {
	newClient, err := setup{auth: w.auth}.constructor(w, g, ttl)
	require.NoError(w.t, err)

	c, err := newClient(context.Background())
	require.NoError(w.t, err)
	w.t.Cleanup(func() { c.Close() })
	return c
}

// newName returns a lock name that is not a prefix of any other.
func (w *world) newName() string { return fmt.Sprintf("%s%06d", prefix, w.names.Add(1)) }

// follower returns a member that is not the etcd leader. The seed decides which one.
func (w *world) follower() int {
	const followers = members - 1
	offset := 1 + int(*seed%followers)
	return (w.leader() + offset) % members
}

// A participant is a trial of a call or of a command. Its methods are the steps of a situation.
type participant interface {
	fmt.Stringer
	prepare(situation) error // before the failure

	// While etcd has quorum:
	succeed() error          // starts and finishes during the failure
	survive(situation) error // finishes what prepare started

	// In an outage:
	endure(situation) error
	recover(deadline time.Time) error // after the outage
}

// run takes all trials through a situation together.
func (w *world) run(s situation, callTrials []*trial, commandTrials ...participant) {
	const restartEvery = 3 // one trial in this many restarts, and the seed decides which
	offset := int(*seed % restartEvery)
	var trials []participant
	for i, t := range callTrials {
		t.restarts = (i+offset)%restartEvery == 0
		trials = append(trials, t)
	}
	trials = append(trials, commandTrials...)

	w.complaints() // discards those about starting the cluster
	w.connectRivals(s)

	w.each(trials, "before", w.spread, func(t participant) error { return t.prepare(s) })
	if s.outage {
		w.runOutage(s, trials)
	} else {
		w.runWithQuorum(s, trials)
	}

	w.closeRivals(s)
	if s.healthy {
		w.checkClean()
	}
}

func (w *world) connectRivals(s situation) {
	w.rival = w.connectRival(bystanders, time.Minute)

	ttl := time.Minute
	if s.holderLost {
		ttl = holderTTL
	}
	w.holder = w.connectRival(holders, ttl)
}

func (w *world) closeRivals(s situation) {
	assert.NoError(w.t, w.rival.Close())

	err := w.holder.Close()
	if !s.holderLost {
		assert.NoError(w.t, err)
	}
}

// checkClean checks a healthy cluster once all clients are closed.
//
// Guarantee: clients cause no alert or warning in etcd, and Close revokes their leases.
func (w *world) checkClean() {
	assert.Empty(w.t, w.complaints(), "a healthy cluster must see no failed RPC and log no warning")

	leases, err := w.admin.Leases(w.t.Context())
	require.NoError(w.t, err)
	assert.Empty(w.t, leases.Leases, "leases left after Close")
}

// runWithQuorum expects every call to succeed and every lock to survive. The failure lasts until
// the clients are closed.
func (w *world) runWithQuorum(s situation, trials []participant) {
	var repair func() // valid once failing is done
	var failing sync.WaitGroup
	failing.Go(func() {
		repair = w.strike(s)
		w.settle(s)
		time.Sleep(w.duration)
	})
	defer func() {
		failing.Wait()
		if repair != nil {
			repair()
		}
	}()

	w.each(trials, "during", w.spread, participant.succeed)
	failing.Wait()
	w.each(trials, "paused call", noSpread, func(t participant) error { return t.survive(s) })
}

// strike causes the failure, and closes w.struck.
func (w *world) strike(s situation) (repair func()) {
	if s.transient {
		close(w.struck) // when begin returns, the failure is already over
		return s.begin(w)
	}

	repair = s.begin(w)
	close(w.struck)
	return repair
}

// settle arranges for w.settled to be closed once the clients have had time to fail over.
func (w *world) settle(s situation) {
	if s.healthy {
		close(w.settled)
		return
	}

	settling := time.AfterFunc(failover, func() { close(w.settled) })
	w.t.Cleanup(func() { settling.Stop() })
}

// runOutage expects calls to return promptly while etcd is unavailable, and to succeed afterward.
func (w *world) runOutage(s situation, trials []participant) {
	close(w.settled) // a call either fails during the outage or starts after the recovery
	repair := s.begin(w)
	repair = sync.OnceFunc(repair)
	defer repair()

	over := time.After(w.duration)
	w.each(trials, "during", noSpread, func(t participant) error { return t.endure(s) })
	<-over

	repair()
	deadline := time.Now().Add(recovery)
	w.each(trials, "after", noSpread, func(t participant) error { return t.recover(deadline) })
}

// noSpread makes [world.each] start all trials right away.
const noSpread = 0

// each runs one step of all trials concurrently, and stops the test if any of them fails. Half of
// the trials start right away, and the others at a random time within spread.
func (w *world) each(trials []participant, step string, spread time.Duration, do func(participant) error) {
	salt := len(w.t.Name() + step)
	random := newRandom(uint64(salt))

	var all sync.WaitGroup
	for _, t := range trials {
		fraction := 2*random.Float64() - 1 // negative half of the time
		delay := time.Duration(max(0, fraction) * float64(spread))
		all.Go(func() {
			time.Sleep(delay)
			if err := do(t); err != nil {
				w.t.Errorf("%v: %s: %v", t, step, err)
			}
		})
	}
	all.Wait()

	if w.t.Failed() {
		w.t.FailNow()
	}
}

// background calls do ten times a second until stop is called.
func (w *world) background(do func()) (stop func()) {
	ctx, cancel := context.WithCancel(w.t.Context())
	var running sync.WaitGroup
	running.Go(func() {
		tick := time.Tick(100 * time.Millisecond)
		for ctx.Err() == nil {
			do()
			<-tick
		}
	})

	return func() {
		cancel()
		running.Wait()
	}
}
