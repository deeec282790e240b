package holds

import (
	"context"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A contention tells a holder that another caller is waiting for its lock.
type contention struct {
	signal chan struct{} // closed, under Table.mu, once there is a waiter
	stop   func()        // stops looking for waiters in etcd
}

// Contended returns a channel that is closed once another caller is waiting for h's lock.
//
// The Table itself notices goroutines in this client that wait for the same name. To find any other
// waiter, the first call to Contended runs the await function in a new goroutine. That function
// must block until it finds a waiter in etcd or its context is canceled, and report whether it
// found one.
func (t *Table) Contended(h *Hold, await func(context.Context) bool) <-chan struct{} {
	t.mu.Lock()
	defer t.mu.Unlock()

	if h.contention != nil {
		return h.contention.signal
	}

	signal := make(chan struct{})
	h.contention = &contention{signal: signal, stop: func() {}}
	if h.ended() {
		return signal // never closed, because h is no longer in anyone's way
	}
	if !t.records[h.Name].waiters.empty() {
		h.contendLocked() // the waiter is in this client, so there is no need to ask etcd
		return signal
	}

	ctx, cancel := context.WithCancel(t.clientOpen)
	h.contention.stop = cancel // called when h ends or a waiter is found
	t.tasks.Go(func() {
		found := await(ctx)
		if found {
			t.mu.Lock()
			defer t.mu.Unlock()
			h.contendLocked()
		}
	})
	return signal
}

// contendLocked tells the holder of h, and the holders of its parts, that there is a waiter. The
// caller holds Table.mu.
func (h *Hold) contendLocked() {
	c := h.contention // nil unless the holder has asked to be told
	if c != nil && !h.ended() && !syncutil.Closed(c.signal) {
		close(c.signal)
		c.stop() // one waiter is enough, so stop looking in etcd
	}

	if h.parts != nil {
		for part := range h.parts.active {
			part.contendLocked()
		}
	}
}
