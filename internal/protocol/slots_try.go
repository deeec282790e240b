package protocol

import (
	"context"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
)

// LockSlot acquires a free slot of a semaphore. name is the name of the semaphore's queue. LockSlot
// returns nil if all the slots are held or the semaphore has waiters.
func (c *Client) LockSlot(outer context.Context, name, value string, slotCount int) (*holds.Hold, error) {
	ctx, cancel := c.callContext(outer)
	defer cancel()
	limit := c.etcd.Within(ctx)
	calledAt := time.Now()

	s := slots{Client: c, name: name}
	res := s.tryLock(limit, value, slotCount)
	if res.outcome != acquired {
		return nil, res.err
	}
	h := res.grant.Begin(nil /* quit */, calledAt)
	return c.checkAcquired(h)
}

// waitsForAnySlot is how often a try-lock waits for other goroutines without ruling out a slot. The
// first attempts that it waits for may have read etcd before the call began. The second wait avoids
// most refusals if the slots are held only briefly.
const waitsForAnySlot = 2

// tryLock acquires a free slot for a caller that doesn't queue.
//
// The outcome is blocked if the semaphore has waiters, if every slot was seen to be held at some
// point during the call, or if other clients keep getting to the free slots first.
func (s slots) tryLock(limit etcd.Limit, value string, slotCount int) result {
	search := s.newSearch(slotCount, 0 /* from */)
	var raceUntil time.Time
	waits := 0 // for other goroutines' attempts

	for {
		if queueLease := s.names.Status(s.name).QueueLease; queueLease != nil && search.isGuessing() {
			// This client is in the queue, and reserving a slot's name could delay a handoff to it.
			// Read the slots before reserving one.
			free, err := s.readFree(limit, slotCount, queueLease)
			if err != nil {
				return failure(nil /* lease */, err)
			}
			search.free = free
		}

		reservation, slot, pending := s.reserveFree(search.free, search.from)
		if slot == noSlot && len(pending) == 0 {
			return result{outcome: blocked}
		}
		if slot == noSlot {
			// This client may be about to release one of the pending slots.
			mayBeFree, err := awaitPending(limit, pending)
			if err != nil {
				return failure(nil /* lease */, err)
			}

			// A busy semaphore may have a pending slot whenever the call looks, so the call
			// eventually drops the slots that it has seen held.
			waits++
			if waits > waitsForAnySlot {
				search.free = mayBeFree
			}
			continue
		}

		res := search.try(limit, reservation, slot, value)
		if res.outcome != blocked {
			return res
		}

		// A try-lock can't queue, but must not time out and blame etcd, so it uses half of its time.
		// That counts from the first response, because calls that a stall has held up all race at once.
		if search.isGuessing() {
			raceUntil = time.Now().Add(time.Until(limit.Deadline) / 2)
		}
		if search.isOutraced(raceUntil) {
			return result{outcome: blocked}
		}

		free, err := s.readFree(limit, slotCount, res.grant.Lease)
		if err != nil {
			return failure(nil /* lease */, err)
		}
		search.retryWith(free, slot, res.obstacle)
	}
}

// awaitPending waits for the attempts on the pending slots, and returns the numbers of the slots
// that may still be free, in order.
func awaitPending(limit etcd.Limit, pending []pendingSlot) (free []int, err error) {
	for _, slot := range pending {
		if err := limit.Wait(slot.attempt.Done, nil /* no second channel */); err != nil {
			return nil, err
		}

		heldElsewhere := slot.attempt.Obstacle.Taken
		heldHere := slot.attempt.Acquired != ""
		if !heldElsewhere && !heldHere {
			free = append(free, slot.number)
		}
	}

	slices.Sort(free)
	return free, nil
}
