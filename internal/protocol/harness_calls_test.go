package protocol

import (
	"context"
	"fmt"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// This file is the part of the harness that acquires locks and runs calls in the background.

// mustLock acquires a lock that must be free.
func (c *client) mustLock(name string) *holds.Hold {
	c.t.Helper()
	h, _, err := c.Lock(context.Background(), name, c.name, nil /* quit */, false /* fair */)
	require.NoError(c.t, err)
	require.NotNil(c.t, h, "the lock is already held")
	return h
}

// A waiter is a blocking call, such as LockWait, that is running in the background.
type waiter struct {
	client *client
	name   string // name of the lock
	giveUp context.CancelFunc
	done   chan struct{}

	// Results, valid once done is closed:
	hold   *holds.Hold
	denied bool
	holder string
	err    error
}

// startWait calls LockWait in the background, with the client's name as the value.
func (c *client) startWait(name string) *waiter { return c.startWaitAs(name, c.name) }

// startWaitAs is like startWait, with the given value.
func (c *client) startWaitAs(name, value string) *waiter {
	return c.startCall(name, func(ctx context.Context) (*holds.Hold, holds.Obstacle, error) {
		return c.LockWait(ctx, name, value, nil /* quit */, true /* last */)
	})
}

// startCall runs a blocking call for the named lock in the background.
func (c *client) startCall(name string, call func(context.Context) (*holds.Hold, holds.Obstacle, error)) *waiter {
	ctx, cancel := context.WithCancel(context.Background())
	w := &waiter{client: c, name: name, giveUp: cancel, done: make(chan struct{})}

	go func() {
		defer close(w.done)

		var obstacle holds.Obstacle
		w.hold, obstacle, w.err = call(ctx)
		w.denied = obstacle.Taken
		w.holder = obstacle.Holder
	}()
	return w
}

// mustWait asserts that the call is still blocked.
func (w *waiter) mustWait() {
	w.client.t.Helper()
	if syncutil.Closed(w.done) {
		require.Fail(w.client.t, "the call should still be waiting", "%v, %v", w.hold, w.err)
	}
}

// mustHave asserts that the call has succeeded or does so soon, and returns its [holds.Hold].
func (w *waiter) mustHave() *holds.Hold {
	t := w.client.t
	t.Helper()

	time.Sleep(soon)
	if !syncutil.Closed(w.done) {
		require.Fail(t, "guarantee violated: a waiter must get the lock soon after its turn comes",
			"Client %q is still waiting for %q after %v.\n%s",
			w.client.name, w.name, soon, w.client.server.explain(w.name))
	}
	require.NoError(t, w.err)
	return w.hold
}

// mustHaveAndRelease asserts that the call gets the lock soon, and then releases the lock.
func (w *waiter) mustHaveAndRelease() {
	w.client.t.Helper()
	h := w.mustHave()
	require.NoError(w.client.t, w.client.Unlock(h))
}

// startQueue starts length clients that call LockWait in order, so that the first one holds the
// lock and the rest are queued. It then discards the recorded commits and requests.
func startQueue(etcd *server, name string, length int) (clients []*client, waiters []*waiter) {
	for i := range length {
		clients = append(clients, etcd.newClient(fmt.Sprint(i)))
		waiters = append(waiters, clients[i].startWait(name))
		time.Sleep(soon)
	}

	etcd.takeCommits()
	takeAllTxns(clients)
	return clients, waiters
}

// startClaim sets up a free lock whose first waiter, w, has not acquired it yet. claims are the
// requests with which it is trying to, and they are all held back.
func (s *server) startClaim(name string) (w *waiter, claims []*heldRequest) {
	holder := s.newClient("holder")
	next := s.newClient("next")

	holder.mustLock(name)
	w = next.startWait(name)
	time.Sleep(soon)

	claims = next.holdAll(deletes(name + "/.waiting/"))
	s.revoke(holder.lease())
	<-claims[0].arrived
	return w, claims
}

// inBackground runs f in a goroutine and returns a channel for its result.
func inBackground(f func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- f() }()
	return result
}
