package protocol

import (
	"context"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// LockSlot acquires a free slot of a semaphore. name is the name of the semaphore's queue. LockSlot
// returns nil if it finds no slot that it may take; see [slots.tryLock].
func (c *Client) LockSlot(outer context.Context, name, value string, slotCount int) (*holds.Hold, error) {
	ctx, cancel := c.callContext(outer)
	defer cancel()
	limit := c.etcd.Within(ctx)
	calledAt := time.Now()

	deadline := limit.Deadline // which doesn't reflect the caller's
	if own, ok := outer.Deadline(); ok && own.Before(deadline) {
		deadline = own
	}

	s := slots{Client: c, name: name}
	res := s.tryLock(limit, deadline, value, slotCount)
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

// tryLock acquires a free slot for a caller that doesn't queue, and times out at the deadline.
//
// The outcome is blocked if a client is queued, if every slot was seen to be held at some point
// during the call or is left to a waiter in this client, or if other clients keep getting to the
// free slots first.
func (s slots) tryLock(limit etcd.Limit, deadline time.Time, value string, slotCount int) result {
	search := s.newSearch(slotCount, 0 /* from */)
	var raceUntil time.Time
	waits := 0        // for other goroutines' attempts
	narrowed := false // search.free has only pending slots, which the call was allowed to take

	for {
		if queueLease := s.names.Status(s.name).QueueLease; queueLease != nil && search.isGuessing() {
			// This client is in the queue, and reserving a slot's name could delay a handoff to it.
			// Read the slots before reserving one.
			free, err := s.readFree(limit, slotCount, queueLease)
			if err != nil {
				return failure(nil /* lease */, err)
			}
			search.free = free
			narrowed = false
		}

		usable := search.free
		if !narrowed {
			usable = s.withoutBacklog(usable, slotCount)
		}

		reservation, slot, pending := s.reserveFree(usable, search.from)
		if slot == noSlot && len(pending) == 0 {
			if yielded := len(usable) < len(search.free); yielded && search.isGuessing() {
				return s.yieldToBacklog(limit)
			}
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
				narrowed = true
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
			raceUntil = time.Now().Add(time.Until(deadline) / 2)
		}
		if search.isOutraced(raceUntil) {
			return result{outcome: blocked}
		}

		free, err := s.readFree(limit, slotCount, res.grant.Lease)
		if err != nil {
			return failure(nil /* lease */, err)
		}
		search.retryWith(free, slot, res.obstacle)
		narrowed = false
	}
}

// backlogDivisor caps the slots that a try-lock leaves to the waiters in its client at a quarter of
// all slots, because a backlog can last however many are free.
const backlogDivisor = 4

// withoutBacklog returns the free slots that a try-lock may take. It leaves one for each goroutine
// that is lined up behind the first waiter, because those aren't in etcd's queue.
func (s slots) withoutBacklog(free []int, slotCount int) []int {
	waiters := s.names.Backlog(s.name, slotCount/backlogDivisor)
	for waiters > 0 && len(free) > 0 {
		last := free[len(free)-1]
		free = free[:len(free)-1]
		if s.names.Status(keys.Slot(s.name, last)).State == holds.Free { // the list may be stale
			waiters--
		}
	}
	return free
}

// yieldToBacklog returns the result of a try-lock that leaves the free slots to the waiters in its
// client, and hasn't heard from etcd. The backlog may be due to an outage, which it must not hide.
func (s slots) yieldToBacklog(limit etcd.Limit) result {
	_, _, err := s.etcd.Read(limit, keys.Slot(s.name, 0))
	if err != nil {
		return failure(nil /* lease */, err)
	}
	return result{outcome: blocked}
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
