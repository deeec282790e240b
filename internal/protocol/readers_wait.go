package protocol

import (
	"context"
	"errors"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A reader that finds an older writer queues for the door. Once it holds the door, it tries again,
// admits the other readers that are waiting in the same client, and releases the door.
//
// Passing the door from one client to the next takes four round trips, so a client that is queued
// behind others also follows the door. When any reader gets it, one of the client's readers tries
// to join that one. The attempt is the same as a new reader's, so mutual exclusion doesn't depend
// on the watch.

// lockWaitReader acquires a read lock. If a writer is in the way, it queues for the door.
func (c *Client) lockWaitReader(
	outer context.Context, name, value string, calledAt time.Time,
) (*holds.Hold, holds.Obstacle, error) {
	h, writer, err := c.retryReader(outer, name, value, calledAt, nil /* door */)

	var waitedFor holds.Obstacle
	for h == nil && err == nil { // a writer is in the way
		doorOrReadLock, obstacle, waitErr := c.queueAsReader(outer, name, value, calledAt)
		if waitErr != nil {
			// If the wait failed before it saw a holder, report the writer as a past obstacle. When
			// it cleared is unknown, so the start of the call stands in.
			lastSeen := holds.Obstacle{Holder: writer, HolderIsStale: true, Cleared: calledAt}
			return nil, obstacle.Or(lastSeen), waitErr
		}
		waitedFor = holds.HeldBy(writer).Past()

		if doorOrReadLock.Name != keys.Door(name) { // this reader has joined another one
			return doorOrReadLock, waitedFor, nil
		}
		door := doorOrReadLock

		// Share the read lock with this client's other waiting readers. If the attempt fails, Admit
		// passes the door to one of them instead.
		h, writer, err = c.retryReader(outer, name, value, calledAt, door)
		passedOn := c.names.Admit(door, h)
		if !passedOn {
			c.UnlockLater(door)
		}
	}
	return h, waitedFor, err
}

// retryReader is like lockReader, but retries transient errors for as long as a waiter for a plain
// lock would. That is, it retries while etcd is responding to other requests, or while the caller
// holds the door. The door argument is nil if the caller hasn't acquired the door.
func (c *Client) retryReader(
	outer context.Context, name, value string, calledAt time.Time, door *holds.Hold,
) (h *holds.Hold, writer string, err error) {
	for {
		h, writer, err = c.lockReader(outer, name, value, calledAt)
		if err == nil || outer.Err() != nil || c.Closing() || !etcd.Classify(err).Transient {
			return h, writer, err
		}

		holdsDoor := door != nil && door.Held()
		if !holdsDoor {
			// A new limit will do, because patience counts from etcd's last response.
			limit := c.etcd.Patiently(c.open)
			if c.etcd.Extension(limit) <= 0 {
				return nil, "", err // etcd hasn't responded to any request for a whole timeout
			}
		}
		c.Sleep(outer, etcd.MaxBackoff)
	}
}

// queueAsReader waits in the door's queue, and returns either the door or the read lock.
func (c *Client) queueAsReader(
	outer context.Context, name, value string, calledAt time.Time,
) (*holds.Hold, holds.Obstacle, error) {
	door := keys.Door(name)
	limit := c.etcd.Patiently(outer)
	waiter := c.names.JoinAsReader(door, holds.Want{Value: keys.Reading + value}, deadlineOf(outer))

	for {
		h, obstacle, err := c.awaitDoor(limit, door, waiter)
		woken := errors.Is(err, errWoken)
		if err == nil || woken {
			c.writers.forget(name) // the writer has left, so the next attempt needn't ask
		}
		if !woken {
			return h, obstacle, err
		}

		h = c.joinReaders(outer, name, value, calledAt, waiter)
		if h != nil {
			return h, holds.Obstacle{}, nil
		}
	}
}

// followDoor follows the door until stop is called, and wakes a waiting reader whenever any reader
// gets it. If the door can't be followed, the readers just wait for their turn.
func (c *Client) followDoor(door string) (stop func()) {
	_, stop = c.Follow(door, func(kv *mvccpb.KeyValue) {
		if kv != nil && !keys.Writes(kv) {
			c.names.WakeReader(door)
		}
	})
	return stop
}

// joinReaders tries once to acquire the read lock for a woken reader, whose wait for the door is w.
// If that succeeds, it admits the client's other waiting readers and ends w. Otherwise it returns
// nil, and they all keep their places.
func (c *Client) joinReaders(
	outer context.Context, name, value string, calledAt time.Time, w *holds.Waiter,
) *holds.Hold {
	h, _, _ := c.lockReader(outer, name, value, calledAt) // a lasting error recurs in w's own turn
	if h == nil {
		c.names.MarkAsleep(w)
		return nil
	}

	door := keys.Door(name)
	c.names.AdmitOthers(door, h)

	left := c.names.Leave(door, w)
	if !left { // the wait has ended in the meantime, with the door or an error
		if o := <-w.Outcome; o.Hold != nil {
			c.UnlockLater(o.Hold)
		}
	}
	return h
}

// wrapUpRead runs after h was released with the result err. If h was the client's last read lock,
// it waits for the client to leave the door and its queue. A reader that was blocked starts before
// then, and its program may exit without closing the client.
func (c *Client) wrapUpRead(h *holds.Hold, err error) {
	if !keys.IsReader(h.Name) || h.Released != nil { // Released is set while other readers remain
		return
	}

	name, _ := keys.RWLockOf(h.Name)
	if c.names.Status(keys.Door(name)).State == holds.Free {
		return // the common case, which shouldn't pay for wrapUp's allocations
	}
	c.wrapUp(c.live, holds.Obstacle{}, err, nil /* readHolder */, keys.Door(name))
}
