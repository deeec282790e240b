package everyday

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// Timings of etcd with its default flags.
const (
	startupTime = time.Second
	loginTime   = 80 * time.Millisecond
	requestTime = time.Millisecond
	timeSlice   = 10 * time.Millisecond // of Go's scheduler, which makes concurrent logins share a CPU
)

// A virtualCluster is an in-memory etcd behind real gRPC servers. It adds what package memetcd
// leaves to its caller: elections, restarts, and a finite capacity.
type virtualCluster struct {
	etcd     *memetcd.Cluster
	members  [members]*virtualMember
	networks [groups]valve
	life     context.Context // canceled when the test is over
	timers   sync.WaitGroup
	streams  atomic.Int64 // how many streams the clients under test have open
	front    *route       // the only endpoint of the clients under test, or nil

	// unforwarded is set while the followers can't reach the etcd leader's peer port. Raft still
	// works over the connections that the leader opens.
	unforwarded atomic.Bool

	// certified is set if the clients under test have a certificate that names no etcd user, so
	// that etcd denies a request without an auth token instead of asking for one.
	certified atomic.Bool

	// identified is set if all clients have a certificate that names the service's user.
	identified atomic.Bool

	// roleChanges counts the permissions that were granted, and stands in for etcd's auth revision.
	roleChanges atomic.Int64

	// A member finishes a login or a write even if the client has given up.
	applying  chan struct{} // full while the cluster applies a write
	loginTime atomic.Int64  // how much CPU time a login takes, in nanoseconds
	writeTime atomic.Int64  // how long a write takes, in nanoseconds

	mu       sync.Mutex     // guards all below, and the fields of virtualMember that say so
	failures map[string]int // RPCs that failed, by method and error
	sent     map[string]int // messages from the clients under test, by kind
	proposed int            // how many of those were writes
}

// A virtualMember is a member of a virtualCluster. It has a gRPC server for each group of clients.
type virtualMember struct {
	*memetcd.Member
	cluster *virtualCluster
	routes  [groups]*route
	process valve
	stops   []func() // stop the gRPC servers; used only by the goroutine that causes failures

	cores    chan struct{} // holds a value for each running login
	distance time.Duration // added to each round trip of the clients under test
	lag      atomic.Int64  // how late the member applies commits, in nanoseconds

	requested atomic.Pointer[time.Time] // when a client under test last sent it a unary request

	// Guarded by cluster.mu:
	up     bool            // running, not frozen and not isolated
	tokens map[string]bool // auth tokens issued since the member started
}

// cores is how many logins a member can check in parallel.
const cores = 2

func newVirtualCluster(t *testing.T, s situation) *virtualCluster {
	c := &virtualCluster{
		etcd:     memetcd.New(memetcd.Config{Members: members}),
		applying: make(chan struct{}, 1),
		failures: map[string]int{},
		sent:     map[string]int{},
	}
	life, cancel := context.WithCancel(context.Background())
	c.life = life
	c.loginTime.Store(int64(loginTime))

	for i, member := range c.etcd.Members() {
		m := c.newMember(member, s.latency[i])
		m.lag.Store(int64(s.commitTime))
		c.members[i] = m
		m.serve()
	}
	t.Cleanup(func() {
		cancel()
		c.shutDown()
	})

	if s.front != nil {
		c.front = s.front(t, c)
		t.Cleanup(c.front.remove)
	}
	return c
}

func (c *virtualCluster) newMember(member *memetcd.Member, distance time.Duration) *virtualMember {
	m := &virtualMember{
		Member:   member,
		cluster:  c,
		up:       true,
		cores:    make(chan struct{}, cores),
		distance: distance,
	}

	for g := range groups {
		m.routes[g] = newRoute(&c.networks[g], &m.process)
	}
	m.routes[subjects].distance = distance
	return m
}

// shutDown stops all members, once c.life is canceled.
func (c *virtualCluster) shutDown() {
	c.writeTime.Store(0)
	c.timers.Wait()

	for _, m := range c.members {
		m.shutDown()
		for _, r := range m.routes {
			r.remove()
		}
	}
	c.etcd.Close()
}

// serve starts the member's gRPC servers. A member that starts knows no auth tokens.
func (m *virtualMember) serve() {
	m.cluster.mu.Lock()
	m.tokens = map[string]bool{}
	m.cluster.mu.Unlock()

	for g, r := range m.routes {
		h := handler{virtualMember: m, group: group(g)}
		stop := m.Serve(r.listen(),
			grpc.UnaryInterceptor(h.unary),
			grpc.StreamInterceptor(h.stream),
			grpc.ReadBufferSize(bufferSize),
			grpc.WriteBufferSize(bufferSize),
		)
		m.stops = append(m.stops, stop)
	}
}

// shutDown stops the member's gRPC servers. It stops them together, because each waits for the
// watches of all of them.
func (m *virtualMember) shutDown() {
	var stopping sync.WaitGroup
	for _, stop := range m.stops {
		stopping.Go(stop)
	}
	stopping.Wait()
	m.stops = nil
}

func (c *virtualCluster) endpoints(g group) (all []string) {
	if g == subjects && c.front != nil {
		return []string{c.front.address.String()}
	}

	for _, m := range c.members {
		all = append(all, m.routes[g].address.String())
	}
	return all
}

func (c *virtualCluster) adminEndpoints() []string { return c.endpoints(bystanders) }

// issueCertificate only makes the members act as if they had seen a certificate, because the
// in-memory network has no TLS.
func (c *virtualCluster) issueCertificate() identity {
	c.identified.Store(true)
	return identity{}
}

func (c *virtualCluster) leader() int { return int(c.etcd.Leader().ID) - 1 }

func (c *virtualCluster) stop(i int) {
	if i == c.leader() {
		c.etcd.ElectLeader() // a leader that shuts down transfers its leadership
	}
	c.kill(i)
}

func (c *virtualCluster) kill(indexes ...int) {
	for _, i := range indexes {
		c.members[i].Pause()
		c.members[i].shutDown()
	}
	c.markDown(indexes...)
}

func (c *virtualCluster) start(indexes ...int) {
	time.Sleep(startupTime)

	c.mu.Lock()
	elect := !c.hasQuorumLocked()
	c.mu.Unlock()
	if elect {
		// On resuming, the old leader would expire the leases that the election renews.
		leader := c.members[c.leader()]
		leader.Isolate(true)
		defer leader.Isolate(false)
	}

	for _, i := range indexes {
		c.members[i].Resume(0)
	}
	if elect {
		c.etcd.ElectLeader()
	}

	for _, i := range indexes {
		c.members[i].serve()
	}
	c.markUp(indexes...)
	time.Sleep(requestTime)
}

func (c *virtualCluster) freeze(i int) {
	c.members[i].process.shut()
	c.members[i].Pause()
	c.markDown(i)
}

func (c *virtualCluster) thaw(i int) {
	c.members[i].Resume(0)
	c.members[i].process.open()
	c.markUp(i)
}

func (c *virtualCluster) isolate(i int) {
	c.members[i].Isolate(true)
	c.markDown(i)
}

func (c *virtualCluster) rejoin(i int) {
	c.members[i].Isolate(false)
	c.markUp(i)
}

func (c *virtualCluster) hasQuorumLocked() bool {
	up := 0
	for _, m := range c.members {
		if m.up {
			up++
		}
	}
	return up > members/2
}

// markUp records that members have joined the quorum.
func (c *virtualCluster) markUp(indexes ...int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, i := range indexes {
		c.members[i].up = true
	}
}

// markDown records that members have left the quorum, which may lead to an election.
func (c *virtualCluster) markDown(indexes ...int) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, i := range indexes {
		c.members[i].up = false
	}
	c.timers.Go(c.electIfLeaderStaysDown)
}

func (c *virtualCluster) electIfLeaderStaysDown() {
	// Just before the followers would start to reject requests that require a leader.
	syncutil.Sleep(c.life, memetcd.ElectionTime-time.Nanosecond)

	c.mu.Lock()
	defer c.mu.Unlock()
	if c.isLeaderDownLocked() {
		c.etcd.ElectLeader()
	}
}

func (c *virtualCluster) isLeaderDownLocked() bool { return !c.members[c.leader()].up }

func (c *virtualCluster) slowDown(i int, lag time.Duration) { c.members[i].lag.Store(int64(lag)) }

func (c *virtualCluster) stall(g group) { c.networks[g].shut() }

// dropPackets makes the network of the clients under test lose every packet for a while.
func (c *virtualCluster) dropPackets(d time.Duration) {
	c.networks[subjects].dropping.Store(true)
	time.Sleep(d)
	c.networks[subjects].dropping.Store(false)
}

func (c *virtualCluster) sever(g group) {
	for _, m := range c.members {
		m.routes[g].sever()
	}
}

func (c *virtualCluster) heal(g group) {
	for _, m := range c.members {
		m.routes[g].heal()
	}
	c.networks[g].open()
}

// complaints reports every failed RPC that its client did not cancel, which covers both etcd's
// alert and the warnings that it logs for failed proposals.
func (c *virtualCluster) complaints() (all []string) {
	for failure, n := range c.take(c.failures) {
		all = append(all, fmt.Sprintf("%d × %s", n, failure))
	}
	return all
}

// proposals returns how many writes the clients under test have sent.
func (c *virtualCluster) proposals() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.proposed
}

// takeSent returns the messages that the clients under test have sent since the last call, by kind.
func (c *virtualCluster) takeSent() map[string]int { return c.take(c.sent) }

// take returns a copy of counts that c.mu guards, and resets them.
func (c *virtualCluster) take(counts map[string]int) map[string]int {
	c.mu.Lock()
	defer c.mu.Unlock()

	taken := maps.Clone(counts)
	clear(counts)
	return taken
}
