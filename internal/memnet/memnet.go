// Package memnet connects the gRPC clients and servers of a test in memory, so that they can run
// inside a synctest bubble. It injects no faults; for those, see package simnet.
package memnet

import (
	"context"
	"errors"
	"net"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"
)

// bufferSize is how many bytes a connection buffers in each direction. The exact value isn't
// critical.
const bufferSize = 64 << 10

// AnyAddress is the address of a listener that accepts the connections to every address that has
// never had a listener of its own.
const AnyAddress = "*"

// ErrRefused is returned by [Network.Dial] when nothing is listening at the address.
var ErrRefused = errors.New("connection refused")

// A Network is a set of in-memory listeners with arbitrary addresses. It is safe for concurrent
// use.
type Network struct {
	mu        sync.Mutex // guards listeners
	listeners map[string]*bufconn.Listener
}

// New returns a network without listeners. Call it inside the bubble that uses the network.
func New() *Network {
	return &Network{listeners: map[string]*bufconn.Listener{}}
}

// Listen returns a listener for the address, which replaces any earlier one.
func (n *Network) Listen(address string) net.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()

	listener := bufconn.Listen(bufferSize)
	n.listeners[address] = listener
	return listener
}

// Dial connects to the listener at the address.
func (n *Network) Dial(ctx context.Context, address string) (net.Conn, error) {
	listener := n.listenerAt(address)
	if listener == nil {
		return nil, ErrRefused
	}

	conn, err := listener.DialContext(ctx)
	if err != nil && ctx.Err() == nil {
		return nil, ErrRefused // the listener is closed
	}
	return conn, err
}

// DialOption returns the option that makes a gRPC client use the network.
func (n *Network) DialOption() grpc.DialOption {
	return grpc.WithContextDialer(n.Dial)
}

func (n *Network) listenerAt(address string) *bufconn.Listener {
	n.mu.Lock()
	defer n.mu.Unlock()

	if listener, ok := n.listeners[address]; ok {
		return listener
	}
	return n.listeners[AnyAddress]
}
