package etcdtest

import (
	"fmt"
	"net"
	"strings"
)

// A Proxy is a [Link] with a listener in front of it.
type Proxy struct {
	*Link
	scheme   string
	listener net.Listener
	done     chan struct{} // closed when the accept loop has exited
}

// NewProxy listens on a free loopback port and forwards connections to target, which is either an
// etcd endpoint ("http://host:port") or a plain host:port.
func NewProxy(target string) (*Proxy, error) {
	scheme, addr, found := strings.Cut(target, "://")
	if !found {
		scheme = "http"
		addr = target
	}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		return nil, fmt.Errorf("proxy for %s: %w", target, err)
	}

	p := &Proxy{
		Link:     NewLink(addr),
		scheme:   scheme,
		listener: listener,
		done:     make(chan struct{}),
	}
	go p.accept()
	return p, nil
}

// accept passes connections to the link until the listener is closed.
func (p *Proxy) accept() {
	defer close(p.done)
	for {
		c, err := p.listener.Accept()
		if err != nil {
			return
		}
		p.Serve(c.(*net.TCPConn))
	}
}

// Addr returns the host:port that the proxy listens on.
func (p *Proxy) Addr() string { return p.listener.Addr().String() }

// URL returns Addr with the target's scheme, for use as a client endpoint.
func (p *Proxy) URL() string { return p.scheme + "://" + p.Addr() }

// Close stops listening, resets all connections, and waits for the proxy's goroutines to exit.
func (p *Proxy) Close() {
	p.listener.Close()
	<-p.done
	p.Link.Close()
}
