package etcdtest

import (
	"testing"
	"time"
)

// A Network is one client's path to a cluster, with a [Proxy] in front of each member. Its fault
// methods apply to all of the proxies.
type Network []*Proxy

// NewNetwork returns a fault-free network that is closed when the test ends.
func NewNetwork(t testing.TB, endpoints []string) (n Network) {
	t.Helper()
	for _, endpoint := range endpoints {
		p, err := NewProxy(endpoint)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(p.Close)
		n = append(n, p)
	}
	return n
}

// Endpoints returns the URLs through which a client reaches the members over this network.
func (n Network) Endpoints() (urls []string) {
	for _, p := range n {
		urls = append(urls, p.URL())
	}
	return urls
}

// Each calls f for every proxy.
func (n Network) Each(f func(*Proxy)) {
	for _, p := range n {
		f(p)
	}
}

func (n Network) Swallow(dirs ...Direction) { n.Each(func(p *Proxy) { p.Swallow(dirs...) }) }
func (n Network) Hold(dirs ...Direction)    { n.Each(func(p *Proxy) { p.Hold(dirs...) }) }
func (n Network) Cut()                      { n.Each((*Proxy).Cut) }
func (n Network) Heal()                     { n.Each((*Proxy).Heal) }

func (n Network) Delay(d time.Duration, dirs ...Direction) {
	n.Each(func(p *Proxy) { p.Delay(d, dirs...) })
}

func (n Network) Jitter(least, most time.Duration) {
	n.Each(func(p *Proxy) { p.Jitter(least, most) })
}

func (n Network) Throttle(rate int) { n.Each(func(p *Proxy) { p.Throttle(rate) }) }

// Partitions lists ways to partition a client whose lease has the given TTL. Some of the functions
// sleep, because their timing is part of the fault.
var Partitions = map[string]func(n Network, ttl time.Duration){
	"both ways": func(n Network, _ time.Duration) { n.Swallow() },
	"responses only": func(n Network, _ time.Duration) { // the client's keepalives still arrive
		n.Swallow(ToClient)
	},
	"responses delivered late": func(n Network, ttl time.Duration) {
		n.Hold(ToClient)
		time.Sleep(ttl / 2) // keepalives still go out
		n.Hold(ToServer)
		time.Sleep(ttl / 3)
		n.Delay(0, ToClient) // replaces the hold, which releases the responses
	},
	"slow responses, then none": func(n Network, ttl time.Duration) {
		n.Delay(ttl/9, ToClient)
		time.Sleep(ttl / 2) // at least one keepalive gets a response that is slow but still in time
		n.Swallow()
	},
}
