package dial

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// reuseAddressesAfter is how long a dial waits for DNS before it uses the host's last
	// addresses.
	reuseAddressesAfter = 100 * time.Millisecond

	// reportSlowDNSAfter is how long a dial waits for DNS if the host has no earlier addresses. The
	// dial then fails, so that a request that times out can name DNS as the cause. gRPC's next dial
	// waits for the same lookup.
	reportSlowDNSAfter = time.Second

	// lookupTimeout limits a lookup. By default, the resolver tries three name servers twice, for
	// 5 s each.
	lookupTimeout = 30 * time.Second
)

// A resolver looks up host names, and remembers their addresses. Go's resolver has no cache, and
// repeats a lost query only after 5 s, which would prolong a short network outage.
type resolver struct {
	lookup func(ctx context.Context, host string) (addresses []string, err error)
	dials  atomic.Uint32 // selects the address that a dial tries first

	mu    sync.Mutex // guards hosts and their fields
	hosts map[string]*host
}

// A host is what a resolver knows about one name.
type host struct {
	addresses []string // from the last lookup that had a definite result
	running   *lookup  // nil if there is none
}

// A lookup is a DNS query, which all dials of its host share.
type lookup struct {
	done      chan struct{} // closed once the fields below and the host's addresses are set
	addresses []string      // not empty if err is nil
	err       error
}

func newResolver() *resolver {
	r := &resolver{lookup: net.DefaultResolver.LookupHost, hosts: map[string]*host{}}
	r.dials.Store(rand.Uint32()) // spreads clients' first connections across addresses
	return r
}

// resolve returns a host's addresses, starting with a different one on each call. One host name may
// resolve to all members, and always dialing the first address could keep reaching a frozen one.
func (r *resolver) resolve(ctx context.Context, name, port string) (addresses []string, err error) {
	ips := []string{name}
	if needsLookup(name) {
		ips, err = r.addressesOf(ctx, name)
		if err != nil {
			return nil, err
		}
	}

	first := r.dials.Add(1) % uint32(len(ips))
	rotated := slices.Concat(ips[first:], ips[:first])
	for _, ip := range rotated {
		addresses = append(addresses, net.JoinHostPort(ip, port))
	}
	return addresses, nil
}

// needsLookup reports whether name needs DNS. An IP address doesn't, and neither does the empty
// name, which stands for the local host.
func needsLookup(name string) bool {
	_, err := netip.ParseAddr(name)
	return err != nil && name != ""
}

// addressesOf returns at least one address, or an error. If DNS is slow or unreachable, the result
// is that of an earlier lookup.
func (r *resolver) addressesOf(ctx context.Context, name string) ([]string, error) {
	h, running, wait := r.ensureLookup(name)
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	var err error
	select {
	case <-running.done:
		if running.err == nil {
			return running.addresses, nil // a later lookup may already have cleared h.addresses
		}
		err = running.err
	case <-ctx.Done():
		err = fmt.Errorf("DNS lookup of %s is taking over %v", name, wait)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	// The error matters only if there are no earlier addresses to fall back on.
	if len(h.addresses) == 0 {
		return nil, err
	}
	return h.addresses, nil
}

// ensureLookup returns the running lookup of a name, and how long a dial should wait for it. It
// starts a lookup if none is running.
//
// The lookup's goroutine may outlive the client, because the next dial needs its result even if
// that dial belongs to a new client. Each name has at most one such goroutine, which exits within
// lookupTimeout.
func (r *resolver) ensureLookup(name string) (h *host, running *lookup, wait time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()

	h = r.hosts[name]
	if h == nil {
		h = &host{}
		r.hosts[name] = h
	}
	if h.running == nil {
		h.running = &lookup{done: make(chan struct{})}
		go r.runLookup(name, h)
	}

	// Wait only briefly if there are earlier addresses to fall back on.
	if len(h.addresses) > 0 {
		return h, h.running, reuseAddressesAfter
	}
	return h, h.running, reportSlowDNSAfter
}

// runLookup performs h.running, and stores its result.
func (r *resolver) runLookup(name string, h *host) {
	ctx, cancel := context.WithTimeout(context.Background(), lookupTimeout)
	defer cancel()

	addresses, err := r.lookup(ctx, name)
	if err == nil && len(addresses) == 0 {
		err = &net.DNSError{Err: "no such host", Name: name, IsNotFound: true}
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	// Only a definite result replaces the addresses, so they survive a DNS outage.
	dnsErr, ok := errors.AsType[*net.DNSError](err)
	notFound := ok && dnsErr.IsNotFound
	if err == nil || notFound {
		h.addresses = slices.Sorted(slices.Values(addresses)) // resolve needs a stable order
	}

	h.running.addresses = h.addresses
	if err != nil {
		h.running.err = fmt.Errorf("DNS error: %w", err)
	}
	close(h.running.done)
	h.running = nil
}
