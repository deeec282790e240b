package etcdtest

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"time"
)

// backlog is how many packets each direction buffers before it stops reading, like a full TCP
// window.
const backlog = 256

// maxPacket is the size of the largest read, in bytes.
const maxPacket = 32 << 10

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
