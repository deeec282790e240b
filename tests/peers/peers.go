package main

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"
)

// maxGoroutines is the most goroutines that use one client at a time. Connection pools have the
// same size, so that no goroutine waits for a connection.
const maxGoroutines = 256

// fastRetry is the short retry interval that polling clients use in addition to their usual one.
const fastRetry = 10 * time.Millisecond

// A peer is a lock library configured for one server. Each peer is a row in the result tables.
type peer struct {
	library  string
	modules  []string // the Go modules whose versions are reported
	settings string   // everything but the retry interval
	retry    string   // the retry interval; empty if the server notifies waiters
	shared   bool     // whether the library has shared locks
	server   backend
	connect  func(context.Context) (*client, error)

	id int // the index in the result of peersOf
}

// A client is the connection or pool that all goroutines of one process would share.
type client struct {
	newLock     func(name string) lock
	newReadLock func(name string) lock // nil unless the peer has shared locks
	requests    func() int64           // the number of requests sent so far
	close       func()
}

// A lock is a reusable handle for one goroutine.
type lock struct {
	// acquire blocks until the lock is held. The context must not be canceled before the lock is
	// released, because some libraries tie the lock to it.
	acquire func(context.Context) error
	release func(context.Context) error
	renew   func(context.Context) error // nil if the lock needs no renewal by the caller
}

// peersOf returns the peers whose servers are running.
func peersOf(b backends) []peer {
	peers := []peer{
		lockerPeer(b.Etcd),
		mutexPeer(b.Etcd),
		lockerPeer(b.EtcdCluster),
		mutexPeer(b.EtcdCluster),
		lockerPeer(b.EtcdZones),
		mutexPeer(b.EtcdZones),
		rueidisPeer(b.Redis),
		redsyncPeer(b.Redis, 0),
		redsyncPeer(b.Redis, fastRetry),
		redislockPeer(b.Redis, redislockRetry),
		redislockPeer(b.Redis, fastRetry),
		rueidisPeer(b.RedisEverySec),
		redsyncPeer(b.RedisEverySec, fastRetry),
		redislockPeer(b.RedisEverySec, fastRetry),
		advisoryPeer(b.Postgres),
	}

	peers = filter(peers, func(p peer) bool { return p.server.Addrs != nil })
	for i := range peers {
		peers[i].id = i
	}
	return peers
}

// filter returns a new slice of the peers for which keep returns true.
func filter(peers []peer, keep func(peer) bool) []peer {
	return slices.DeleteFunc(slices.Clone(peers), func(p peer) bool { return !keep(p) })
}

// polls reports whether waiters retry at intervals, instead of being notified by the server.
func (p peer) polls() bool { return p.retry != "" }

func (p peer) String() string {
	if !p.polls() {
		return fmt.Sprintf("%s (%s)", p.library, p.server.Name)
	}
	return fmt.Sprintf("%s (%s, retry %s)", p.library, p.server.Name, p.retry)
}

// key returns a lock name that no other peer on the same server uses.
func (p peer) key(name string) string { return fmt.Sprintf("%02d/%s", p.id, name) }

// open connects n clients, which the caller must pass to closeAll.
func (p peer) open(ctx context.Context, n int) ([]*client, error) {
	var clients []*client
	for range n {
		c, err := p.connect(ctx)
		if err != nil {
			closeAll(clients)
			return nil, fmt.Errorf("connect: %w", err)
		}
		clients = append(clients, c)
	}
	return clients, nil
}

// closeAll closes clients concurrently, because each may wait for a timeout if its server is gone.
func closeAll(groups ...[]*client) {
	var wg sync.WaitGroup
	for _, c := range slices.Concat(groups...) {
		wg.Go(c.close)
	}
	wg.Wait()
}
