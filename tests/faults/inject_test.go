package faults

import (
	"math/rand/v2"
	"syscall"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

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
