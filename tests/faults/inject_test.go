package faults

import (
	"fmt"
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A kind is a type of fault.
type kind struct {
	what   string
	hurt   func(slot int) int // the slot that may see errors and lose locks, or everyone or none
	inject injector
}

// An injector causes a fault, and returns when it is over.
type injector func(target target, length time.Duration) error

// A target is a random number that selects the member or client that a fault hits.
type target int

func (t target) member() int { return int(t) % members }
func (t target) slot() int   { return int(t) % processes }

// link selects one of a client's links to the members, independently of the slot.
func (t target) link() int { return int(t) / processes % members }

// String returns the smallest number that makes the same selections.
func (t target) String() string { return fmt.Sprint(int(t) % (processes * members)) }

// none is the slot of a fault that must cause no errors and no lost locks.
const none = -2

func nobody(int) int      { return none }
func everybody(int) int   { return everyone }
func client(slot int) int { return slot }

// strike injects faults one at a time until end. It uses every kind once before repeating any.
func (c *campaign) strike(random *rand.Rand, kinds []kind, end time.Time) {
	const (
		maxPause = 2 * time.Second

		// A fault lasts for up to twice this long, unless its injector extends it. That is within
		// the half of the TTL for which locks must survive.
		minLength = ttl / 5
	)

	for {
		for _, i := range random.Perm(len(kinds)) {
			kind := kinds[i]
			pause := random.N(maxPause)
			target := target(random.Int())
			length := minLength + random.N(minLength)

			if time.Now().Add(pause).After(end) || c.t.Failed() {
				return
			}
			time.Sleep(pause)

			from := now()
			err := kind.inject(target, length)
			c.t.Logf("%s, %v, for %v", kind.what, target, now().sub(from))
			if err != nil {
				c.t.Errorf("%s: %v", kind.what, err)
				return
			}

			if slot := kind.hurt(target.slot()); slot != none {
				c.note(fault{what: kind.what, slot: slot, from: from, to: now()})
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
	kinds := []kind{
		{"member killed", nobody, onMember(c.cluster.Kill, c.cluster.Start)},
		{"member frozen", nobody, onMember(c.cluster.Freeze, c.cluster.Thaw)},
		{"member partitioned from its peers", nobody, onMember(c.cluster.Isolate, c.cluster.Join)},
		{"two members killed", everybody, c.killTwoMembers},
	}
	if c.password == "" { // Wipe is run by the cluster helper, which does not have the password
		wipe := func(members ...int) error { return c.cluster.Wipe(members[0]) }
		kinds = append(kinds, kind{"member replaced by an empty one", nobody, onMember(c.cluster.Kill, wipe)})
	}
	return kinds
}

// onMember returns an injector that applies begin to one member, and later end.
func onMember(begin, end func(members ...int) error) injector {
	return func(target target, length time.Duration) error {
		if err := begin(target.member()); err != nil {
			return err
		}
		time.Sleep(length)
		return end(target.member())
	}
}

// killTwoMembers leaves the cluster without quorum for twice the given time.
func (c *campaign) killTwoMembers(target target, length time.Duration) error {
	first, second := target.member(), (target + 1).member()
	if err := c.cluster.Kill(first, second); err != nil {
		return err
	}
	time.Sleep(2 * length)
	return c.cluster.Start(first, second)
}

// clientFaults returns the faults that affect one client or its connections.
func (c *campaign) clientFaults() []kind {
	dropAll := func(n etcdtest.Network, _ int) { n.Swallow() }
	dropResponses := func(n etcdtest.Network, _ int) { n.Swallow(etcdtest.ToClient) }
	dropOneLink := func(n etcdtest.Network, link int) { n[link].Swallow() }
	reset := func(n etcdtest.Network, _ int) { n.Cut() }
	delay := func(n etcdtest.Network, _ int) { n.Jitter(5*time.Millisecond, 50*time.Millisecond) }
	throttle := func(n etcdtest.Network, _ int) { n.Throttle(64 << 10) }

	return []kind{
		{kill, client, c.crashCallback(panicCommand)},
		{kill, client, c.crashCallback(exitCommand)},
		{kill, client, c.killClient},
		{"client stopped", client, beyondTTL(c.stopClient)},
		{"client partitioned", client, beyondTTL(c.onNetwork(dropAll))},
		{"responses to a client dropped", client, beyondTTL(c.onNetwork(dropResponses))},
		{"one member unreachable from a client", nobody, c.onNetwork(dropOneLink)},
		{"connections reset", nobody, c.onNetwork(reset)},
		{"slow network", nobody, c.onNetwork(delay)},
		{"low bandwidth", nobody, c.onNetwork(throttle)},
	}
}

// beyondTTL extends a fault by one TTL, so that the client loses its locks.
func beyondTTL(inject injector) injector {
	return func(target target, length time.Duration) error { return inject(target, ttl+length) }
}

// onNetwork returns an injector that disturbs one client's network, and later heals it.
func (c *campaign) onNetwork(disturb func(n etcdtest.Network, link int)) injector {
	return func(target target, length time.Duration) error {
		network := c.networks[target.slot()]
		disturb(network, target.link())
		time.Sleep(length)
		network.Heal()
		return nil
	}
}

// crashCallback returns an injector that makes a client's Share callback panic or exit, which the
// rules treat like a kill.
func (c *campaign) crashCallback(command string) injector {
	return func(target target, _ time.Duration) error {
		slot := target.slot()
		p := c.clients[slot]
		p.killed = now()
		if _, err := p.in.Write([]byte(command)); err != nil {
			return err
		}

		select {
		case <-p.gone:
		case <-time.After(timeout):
			// No callback is running, because the client stands by, or earlier panics have locked
			// all the partitions for minutes.
			p.kill()
		}

		c.clients[slot] = c.spawn(slot)
		return nil
	}
}

// killClient kills a client, and replaces it immediately.
func (c *campaign) killClient(target target, _ time.Duration) error {
	slot := target.slot()
	c.clients[slot].kill()
	c.clients[slot] = c.spawn(slot)
	return nil
}

// stopClient pauses a client's process for the given time.
func (c *campaign) stopClient(target target, length time.Duration) error {
	p := c.clients[target.slot()]
	if err := p.cmd.Process.Signal(syscall.SIGSTOP); err != nil {
		return err
	}
	time.Sleep(length)
	return p.cmd.Process.Signal(syscall.SIGCONT)
}
