package everyday

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/test/bufconn"

	"github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The in-memory network replaces the sockets below the library's own dialer, so that even
// locker.New runs in virtual time with nothing else changed.
func init() {
	dial.Connect = func(d *net.Dialer, ctx context.Context, network, address string) (net.Conn, error) {
		r, ok := routes.Load(address)
		if !ok {
			return d.DialContext(ctx, network, address)
		}

		if d.Timeout > 0 {
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeout(ctx, d.Timeout)
			defer cancel()
		}
		return r.(*route).dial(ctx)
	}
}

// dialAddress stands in for gRPC's default dialer.
func dialAddress(ctx context.Context, address string) (net.Conn, error) {
	return dial.Connect(&net.Dialer{}, ctx, "tcp", address)
}

const (
	bufferSize       = 4 << 10 // of a connection in each direction, and of a gRPC server, in bytes
	sendBufferWrites = 200     // how many writes a client's kernel buffers

	// How long Linux waits before it first repeats a dropped packet:
	synTimeout        = time.Second
	retransmitTimeout = 200 * ms
)

// routes holds a *route for each virtual address.
var routes sync.Map

// A route leads from one group of clients to one member.
type route struct {
	address *net.TCPAddr
	network *valve // the group's; TCP handshakes pass through it, too
	process *valve // the member's; its kernel still accepts connections and buffers their data

	distance time.Duration // the round trip of a TCP handshake
	open     atomic.Int64  // connections that the clients have not closed

	// next, if it isn't nil, makes the route a load balancer that passes on each connection.
	next func() *route

	// tap, if it isn't nil, sees everything that clients send. It is set before the first dial.
	tap func([]byte)

	mu       sync.Mutex        // guards all below
	listener *bufconn.Listener // nil while connections are refused
	severed  bool
	conns    []net.Conn
}

// newRoute returns a route with an unused address. The address is random, so that in a replay it
// depends on the seed and not on the tests that ran before.
func newRoute(network, process *valve) *route {
	for {
		n := rand.Uint32()
		address := &net.TCPAddr{IP: net.IPv4(127, 77, byte(n>>8), byte(n)), Port: 1}
		r := &route{address: address, network: network, process: process}

		_, inUse := routes.LoadOrStore(address.String(), r)
		if !inUse {
			return r
		}
	}
}

// remove frees the route's address.
func (r *route) remove() { routes.Delete(r.address.String()) }

// listen returns the listener on which a starting member serves this route.
func (r *route) listen() net.Listener {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.listener = bufconn.Listen(bufferSize)
	return r.listener
}

func (r *route) dial(ctx context.Context) (net.Conn, error) {
	if r.next != nil {
		return r.next().dial(ctx)
	}
	if err := r.handshake(ctx); err != nil {
		return nil, err
	}

	r.mu.Lock()
	listener := r.listener
	severed := r.severed
	r.mu.Unlock()
	if severed {
		return nil, errors.New("connection refused")
	}
	raw, err := listener.DialContext(ctx)
	if err != nil {
		return nil, fmt.Errorf("connection refused: %w", err)
	}

	c := &conn{
		Conn:   raw,
		route:  r,
		sent:   make(chan []byte, sendBufferWrites),
		closed: make(chan struct{}),
	}
	c.forwarding.Go(c.forward)
	r.open.Add(1)

	r.mu.Lock()
	defer r.mu.Unlock()
	r.conns = append(r.conns, raw)
	return c, nil
}

// handshake blocks for as long as a TCP handshake takes, or until the context is done.
func (r *route) handshake(ctx context.Context) error {
	for r.network.dropping.Load() && ctx.Err() == nil {
		syncutil.Sleep(ctx, synTimeout)
	}

	syncutil.Sleep(ctx, r.distance)
	r.network.pass(ctx.Done())
	return ctx.Err()
}

// sever closes the route's connections, and refuses new ones until heal is called.
func (r *route) sever() {
	r.mu.Lock()
	defer r.mu.Unlock()

	r.severed = true
	for _, c := range r.conns {
		c.Close()
	}
}

func (r *route) heal() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.severed = false
}

// A conn is the client's end of a connection. Data flows only while both valves are open.
type conn struct {
	net.Conn
	route      *route
	sent       chan []byte // the kernel's send buffer
	closed     chan struct{}
	closing    sync.Once
	forwarding sync.WaitGroup
}

func (c *conn) RemoteAddr() net.Addr { return c.route.address }

// pass blocks until a packet gets through, and reports false if the connection is closed first.
// Linux retransmits a dropped packet after 0.2, 0.6, 1.4 and 3 s.
func (c *conn) pass() bool {
	for timeout := retransmitTimeout; c.route.network.dropping.Load(); timeout *= 2 {
		select {
		case <-time.After(timeout):
		case <-c.closed:
			return false
		}
	}
	return c.route.network.pass(c.closed) && c.route.process.pass(c.closed)
}

func (c *conn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if !c.pass() {
		return 0, net.ErrClosed
	}
	return n, err
}

func (c *conn) Write(p []byte) (int, error) {
	if c.route.tap != nil {
		c.route.tap(p)
	}

	select {
	case c.sent <- slices.Clone(p):
		return len(p), nil
	case <-c.closed:
		return 0, net.ErrClosed
	}
}

func (c *conn) SetWriteDeadline(time.Time) error { return nil } // writes are buffered

// forward delivers the buffered writes until the connection is closed.
func (c *conn) forward() {
	for {
		select {
		case p := <-c.sent:
			if c.pass() {
				c.Conn.Write(p) // Read reports a broken connection
			}
		case <-c.closed:
			return
		}
	}
}

func (c *conn) Close() error {
	c.closing.Do(func() {
		c.route.open.Add(-1)
		close(c.closed)
	})

	defer c.forwarding.Wait()
	return c.Conn.Close()
}

// A valve holds up traffic while it is shut. The zero valve is open.
type valve struct {
	reopened atomic.Pointer[chan struct{}] // nil while the valve is open
	dropping atomic.Bool                   // packets are lost instead of held up; see [conn.pass]
}

func (v *valve) shut() { v.reopened.CompareAndSwap(nil, new(make(chan struct{}))) }

func (v *valve) isShut() bool { return v.reopened.Load() != nil }

func (v *valve) open() {
	reopened := v.reopened.Swap(nil)
	if reopened != nil {
		close(*reopened)
	}
}

// pass blocks while the valve is shut. It reports false if canceled is closed first.
func (v *valve) pass(canceled <-chan struct{}) bool {
	reopened := v.reopened.Load()
	if reopened == nil {
		return true
	}

	select {
	case <-*reopened:
		return true
	case <-canceled:
		return false
	}
}
