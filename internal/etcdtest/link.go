package etcdtest

import (
	"context"
	"errors"
	"io"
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

// backlog is how many packets each direction buffers before it stops reading, like a full TCP
// window.
const backlog = 256

// maxPacket is the size of the largest read, in bytes.
const maxPacket = 32 << 10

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
	faults  [2]fault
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
	l.wake()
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
	l.wake()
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
		c.end(true)
	}
}

// Heal removes all faults.
func (l *Link) Heal() {
	l.mu.Lock()
	defer l.mu.Unlock()
	for c := range l.open {
		if c.lost[ToServer] || c.lost[ToClient] {
			c.end(true)
		}
		c.swallowAll = false
	}
	l.faults, l.refuse = [2]fault{}, false
	l.wake()
}

// Close resets all connections, rejects new ones, and waits for the link's goroutines to exit.
func (l *Link) Close() {
	l.mu.Lock()
	l.closed = true
	for c := range l.open {
		c.end(true)
	}
	l.mu.Unlock()
	l.conns.Wait()
}

// wake makes every blocked packet recheck the faults. l.mu must be held.
func (l *Link) wake() {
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
		c.end(true)
		return
	}
	l.open[c] = struct{}{}
	l.conns.Go(func() {
		c.run(client)
		l.mu.Lock()
		defer l.mu.Unlock()
		c.end(false)
		delete(l.open, c)
	})
}

// A conn is a client's connection paired with the link's connection to the target.
type conn struct {
	link   *Link
	ctx    context.Context // canceled when the connection is closed
	cancel context.CancelFunc

	// Guarded by link.mu:
	sockets    []*net.TCPConn
	lost       [2]bool // the direction has dropped data
	swallowAll bool    // drop data in both directions, regardless of the link's faults
}

// A packet is the result of one read: either data or the end of the stream.
type packet struct {
	data []byte
	err  error
	due  time.Time
}

// end closes the sockets, with a TCP reset if reset is true. link.mu must be held.
func (c *conn) end(reset bool) {
	c.cancel()
	for _, s := range c.sockets {
		if reset {
			s.SetLinger(0)
		}
		s.Close()
	}
	c.sockets = nil
}

func (c *conn) reset() {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	c.end(true)
}

// run forwards data in both directions until both senders are done or the connection is reset.
func (c *conn) run(client *net.TCPConn) {
	var parts sync.WaitGroup
	defer parts.Wait()

	up := make(chan packet, backlog)
	parts.Go(func() { c.read(ToServer, client, up) })
	first, ok := c.next(ToServer, up)
	if !ok || first.err != nil {
		c.reset()
		return
	}
	server := c.dial()
	if server == nil {
		c.reset()
		return
	}
	down := make(chan packet, backlog)
	parts.Go(func() { c.read(ToClient, server, down) })
	parts.Go(func() {
		for p, ok := c.next(ToClient, down); ok && c.deliver(p, client); p, ok = c.next(ToClient, down) {
		}
	})
	for p, ok := first, true; ok && c.deliver(p, server); p, ok = c.next(ToServer, up) {
	}
}

// dial connects to the target. It returns nil if that fails or c has been closed meanwhile.
func (c *conn) dial() *net.TCPConn {
	s, err := new(net.Dialer).DialContext(c.ctx, "tcp", c.link.target)
	if err != nil {
		return nil
	}
	c.link.mu.Lock()
	defer c.link.mu.Unlock()
	if c.ctx.Err() != nil {
		s.Close()
		return nil
	}
	c.sockets = append(c.sockets, s.(*net.TCPConn))
	return s.(*net.TCPConn)
}

// read queues everything that arrives on a socket, including the end of the stream.
func (c *conn) read(d Direction, from *net.TCPConn, queue chan<- packet) {
	buf := make([]byte, maxPacket)
	var busy time.Time // when throttled, the time until which earlier data occupies the link
	for {
		n, err := from.Read(buf)
		c.link.mu.Lock()
		f := c.link.faults[d]
		c.link.mu.Unlock()
		due := f.due()
		if f.rate > 0 {
			if busy.Before(due) {
				busy = due
			}
			busy = busy.Add(time.Duration(n) * time.Second / time.Duration(f.rate))
			due = busy
		}
		if n > 0 && !c.queue(queue, packet{data: append([]byte(nil), buf[:n]...), due: due}) {
			return
		}
		if err != nil {
			c.queue(queue, packet{err: err, due: due})
			return
		}
	}
}

func (c *conn) queue(queue chan<- packet, p packet) bool {
	select {
	case queue <- p:
		return true
	case <-c.ctx.Done():
		return false
	}
}

// next blocks until the next packet may be delivered. It returns false if the connection is closed.
func (c *conn) next(d Direction, queue <-chan packet) (packet, bool) {
	var p packet
	select {
	case p = <-queue:
	case <-c.ctx.Done():
		return p, false
	}
	if wait := time.Until(p.due); wait > 0 {
		timer := time.NewTimer(wait)
		defer timer.Stop()
		select {
		case <-timer.C:
		case <-c.ctx.Done():
			return p, false
		}
	}
	for {
		c.link.mu.Lock()
		f, changed := c.link.faults[d], c.link.changed
		c.lost[d] = c.lost[d] || f.swallow || c.swallowAll
		passes := !f.hold && !c.lost[d]
		c.link.mu.Unlock()
		if passes {
			return p, true
		}
		select {
		case <-changed:
		case <-c.ctx.Done():
			return p, false
		}
	}
}

// deliver writes a packet to the receiver's socket. It returns false if the stream has ended.
func (c *conn) deliver(p packet, to *net.TCPConn) bool {
	if errors.Is(p.err, io.EOF) {
		to.CloseWrite()
		return false
	}
	if p.err != nil {
		c.reset()
		return false
	}
	if _, err := to.Write(p.data); err != nil {
		c.reset()
		return false
	}
	return true
}
