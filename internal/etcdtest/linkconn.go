package etcdtest

import (
	"bytes"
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

// closeLocked closes the sockets, with a TCP reset if reset is true.
func (c *conn) closeLocked(reset bool) {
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
	c.closeLocked(true /* reset */)
}

// run forwards data in both directions until both senders are done or the connection is reset.
func (c *conn) run(client *net.TCPConn) {
	var tasks sync.WaitGroup
	defer tasks.Wait()

	toServer := make(chan packet, backlog)
	tasks.Go(func() { c.read(ToServer, client, toServer) })

	// The target is dialed only once the client's first bytes get through.
	first, ok := c.next(ToServer, toServer)
	if !ok || first.err != nil {
		c.reset()
		return
	}
	server := c.dial()
	if server == nil {
		c.reset()
		return
	}

	toClient := make(chan packet, backlog)
	tasks.Go(func() { c.read(ToClient, server, toClient) })
	tasks.Go(func() { c.forward(ToClient, toClient, client) })

	open := c.deliver(first, server)
	if open {
		c.forward(ToServer, toServer, server)
	}
}

// forward delivers the packets of one direction until its stream ends or the connection is closed.
func (c *conn) forward(d Direction, queue <-chan packet, to *net.TCPConn) {
	for {
		p, ok := c.next(d, queue)
		if !ok {
			return
		}

		open := c.deliver(p, to)
		if !open {
			return
		}
	}
}

// dial connects to the target. It returns nil if that fails or c has been closed meanwhile.
func (c *conn) dial() *net.TCPConn {
	var dialer net.Dialer
	dialed, err := dialer.DialContext(c.ctx, "tcp", c.link.target)
	if err != nil {
		return nil
	}
	socket := dialed.(*net.TCPConn)

	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	if c.ctx.Err() != nil {
		socket.Close()
		return nil
	}
	c.sockets = append(c.sockets, socket)
	return socket
}

// read queues everything that arrives on a socket, including the end of the stream.
func (c *conn) read(d Direction, from *net.TCPConn, queue chan<- packet) {
	buf := make([]byte, maxPacket)
	var busyUntil time.Time // when throttled, the time until which earlier data occupies the link
	for {
		n, err := from.Read(buf)

		c.link.mu.Lock()
		f := c.link.faults[d]
		c.link.mu.Unlock()

		due := f.due()
		if f.rate > 0 {
			if busyUntil.Before(due) {
				busyUntil = due
			}
			transmission := time.Duration(n) * time.Second / time.Duration(f.rate)
			busyUntil = busyUntil.Add(transmission)
			due = busyUntil
		}

		if n > 0 {
			queued := c.enqueue(queue, packet{data: bytes.Clone(buf[:n]), due: due})
			if !queued {
				return
			}
		}
		if err != nil {
			c.enqueue(queue, packet{err: err, due: due})
			return
		}
	}
}

// enqueue blocks while the queue is full. It returns false if the connection is closed.
func (c *conn) enqueue(queue chan<- packet, p packet) bool {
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
		passes, changed := c.applyFault(d)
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

// applyFault reports whether a packet that is due gets through now. It also returns a channel that
// is closed when the faults change.
func (c *conn) applyFault(d Direction) (passes bool, changed <-chan struct{}) {
	c.link.mu.Lock()
	defer c.link.mu.Unlock()

	f := c.link.faults[d]
	if f.swallow || c.swallowAll {
		c.lost[d] = true // permanently, because a TCP stream can't continue after a gap
	}
	passes = !f.hold && !c.lost[d]
	return passes, c.link.changed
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
