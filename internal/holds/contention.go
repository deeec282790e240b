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
	h.contention = &contention{signal: make(chan struct{}), stop: func() {}}
	switch {
	case h.ended():
	case !t.records[h.Name].waiters.empty():
		h.contendLocked()
	default:
		var ctx context.Context
		ctx, h.contention.stop = context.WithCancel(t.open)
		t.tasks.Go(func() {
			if await(ctx) {
				t.mu.Lock()
				defer t.mu.Unlock()
				h.contendLocked()
			}
		})
	}
	return h.contention.signal
}

// contendLocked tells the holder of h, and the holders of its parts, that there is a waiter.
func (h *Hold) contendLocked() {
	if c := h.contention; c != nil && !h.ended() && !syncutil.Closed(c.signal) {
		close(c.signal)
		c.stop()
	}
	if h.parts != nil {
		for part := range h.parts.active {
			part.contendLocked()
		}
	}
}
