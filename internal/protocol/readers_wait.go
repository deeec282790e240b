package protocol

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// lockWaitReader acquires a read lock. If a writer is in the way, it queues for the door.
func (c *Client) lockWaitReader(
	outer context.Context, name, value string, calledAt time.Time,
) (*holds.Hold, holds.Obstacle, error) {
	h, writer, err := c.retryReader(outer, name, value, calledAt, nil /* door */)

	var waitedFor holds.Obstacle
	for h == nil && err == nil { // a writer is in the way
		door, obstacle, doorErr := c.queueAsReader(outer, name, value)
		if doorErr != nil {
			// If the wait failed before it saw a holder, report the writer as a past obstacle. When
			// it cleared is unknown, so the start of the call stands in.
			lastSeen := holds.Obstacle{Holder: writer, HolderIsStale: true, Cleared: calledAt}
			return nil, obstacle.Or(lastSeen), doorErr
		}
		waitedFor = holds.HeldBy(writer).Past()

		if door.Name != keys.Door(name) {
			// Another reader in this client got the door and admitted this one, so the Hold is
			// already the read lock.
			return door, waitedFor, nil
		}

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
func (c *Client) queueAsReader(outer context.Context, name, value string) (*holds.Hold, holds.Obstacle, error) {
	door := keys.Door(name)
	limit := c.etcd.Patiently(outer)
	waiter := c.names.JoinAsReader(door, holds.Want{Value: keys.Reading + value})
	return c.awaitDoor(limit, door, waiter)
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
