package etcdtest

import (
	"context"
	"math/rand/v2"
	"net"
	"sync"
	"time"
)

// A Direction is one of the two directions of a connection.
type Direction int

const (
	ToServer Direction = iota
	ToClient
)

// A Link forwards TCP connections to one target and injects network faults.
//
// Each direction has at most one fault, so setting a fault replaces the previous one. If a call
// names no direction, it sets both. A fault applies to existing and future connections until
// [Link.Heal] is called. It affects everything sent after the call returns, and may or may not
// affect data that was already in flight.
//
// The target is dialed only when a connection's first bytes get through, so a link that drops
// everything doesn't need the target to exist.
type Link struct {
	target string
	conns  sync.WaitGroup

	mu      sync.Mutex // guards the fields below
	faults  [2]fault   // by Direction
	refuse  bool
	closed  bool
	changed chan struct{} // closed and replaced when a fault changes
	open    map[*conn]struct{}
}

type fault struct {
	hold    bool
	swallow bool
	delay   time.Duration
	jitter  time.Duration // maximum random extra delay
	rate    int           // bytes per second per connection; 0 means unlimited
}

// due returns when a packet that arrives now may be delivered.
func (f fault) due() time.Time {
	d := f.delay
	if f.jitter > 0 {
		d += rand.N(f.jitter)
	}
	return time.Now().Add(d)
}

// NewLink returns a fault-free link to target, which is a host:port.
func NewLink(target string) *Link {
	return &Link{target: target, changed: make(chan struct{}), open: make(map[*conn]struct{})}
}

// Swallow drops all data but keeps connections open. Heal resets the connections that lost data,
// because a TCP stream can't continue after a gap.
func (l *Link) Swallow(dirs ...Direction) { l.set(fault{swallow: true}, dirs) }

// Hold buffers all data. Heal delivers it in order, like the retransmissions after a partition.
func (l *Link) Hold(dirs ...Direction) { l.set(fault{hold: true}, dirs) }

// Delay delays all data by d, preserving its order. Data that is in flight when the fault is
// removed keeps its delay.
func (l *Link) Delay(d time.Duration, dirs ...Direction) { l.set(fault{delay: d}, dirs) }

// Jitter is like [Link.Delay], but picks a random delay for each packet. Packets stay in order.
func (l *Link) Jitter(least, most time.Duration, dirs ...Direction) {
	l.set(fault{delay: least, jitter: most - least}, dirs)
}

// Throttle limits each connection to rate bytes per second. Excess data is queued in order.
func (l *Link) Throttle(rate int, dirs ...Direction) { l.set(fault{rate: rate}, dirs) }

// SwallowOpen drops all data on existing connections in both directions, like a router that has
// lost its connection table. New connections are unaffected. Heal behaves as it does for
// [Link.Swallow].
func (l *Link) SwallowOpen() {
	l.mu.Lock()
	defer l.mu.Unlock()

	for c := range l.open {
		c.swallowAll = true
	}
	l.wakeLocked()
}

func (l *Link) set(f fault, dirs []Direction) {
	if len(dirs) == 0 {
		dirs = []Direction{ToServer, ToClient}
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	for _, d := range dirs {
		l.faults[d] = f
	}
	l.wakeLocked()
}

// Refuse resets every new connection immediately.
func (l *Link) Refuse() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.refuse = true
}

// Cut resets all existing connections.
func (l *Link) Cut() {
	l.mu.Lock()
	defer l.mu.Unlock()

	for c := range l.open {
		c.closeLocked(true /* reset */)
	}
}

// Heal removes all faults.
func (l *Link) Heal() {
	l.mu.Lock()
	defer l.mu.Unlock()

	for c := range l.open {
		if c.lost[ToServer] || c.lost[ToClient] {
			c.closeLocked(true /* reset */)
		}
		c.swallowAll = false
	}

	l.faults = [2]fault{}
	l.refuse = false
	l.wakeLocked()
}

// Close resets all connections, rejects new ones, and waits for the link's goroutines to exit.
func (l *Link) Close() {
	l.mu.Lock()
	l.closed = true
	for c := range l.open {
		c.closeLocked(true /* reset */)
	}
	l.mu.Unlock()

	l.conns.Wait()
}

// wakeLocked makes every blocked packet recheck the faults.
func (l *Link) wakeLocked() {
	close(l.changed)
	l.changed = make(chan struct{})
}

// Serve takes ownership of an accepted client connection. It does not block.
func (l *Link) Serve(client *net.TCPConn) {
	l.mu.Lock()
	defer l.mu.Unlock()

	c := &conn{link: l, sockets: []*net.TCPConn{client}}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	if l.refuse || l.closed {
		c.closeLocked(true /* reset */)
		return
	}

	l.open[c] = struct{}{}
	l.conns.Go(func() {
		c.run(client)

		l.mu.Lock()
		defer l.mu.Unlock()
		c.closeLocked(false /* reset */)
		delete(l.open, c)
	})
}
