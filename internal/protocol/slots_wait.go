package protocol

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/queue"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// LockWaitSlot is like [Client.LockSlot], but waits for a slot.
func (c *Client) LockWaitSlot(
	outer context.Context, name, value string, slotCount int,
) (*holds.Hold, holds.Obstacle, error) {
	limit := c.etcd.Patiently(outer)
	want := holds.Want{Value: value, Slots: slotCount}
	waiter := c.names.Join(name, want, nil /* quit */, holds.Deadline{At: deadlineOf(outer)})
	h, obstacle, err := c.await(limit, name, waiter)
	if err != nil {
		// A semaphore has no single holder to look up, so wrapUp leaves the obstacle unchanged.
		c.wrapUp(outer, obstacle, err, nil /* readHolder */, name)
	}
	return h, obstacle, err
}

// tryFree acquires a free slot, unless e's watches show that there is none. e is the queue entry
// from the client's previous wait, or nil. r is the agent's reservation of the queue's name.
func (s *anySlot) tryFree(limit etcd.Limit, r holds.Reservation, want holds.Want, e *queue.Entry) result {
	if e != nil {
		e.Update()
		if len(s.freeSlots(e.Locks, want.Slots)) == 0 {
			return result{outcome: blocked, obstacle: holds.Obstacle{Taken: true}}
		}
	}

	from := s.startBurst(limit, r, want.Slots)
	if from == noSlot {
		// Start with the slot that this client acquired last time, so that clients don't collide
		// when there are enough slots for all. Don't pick a slot from e's watches, because they may
		// lag behind this client's last release.
		from = int(s.lastSlot.Load())
	}

	res := s.acquireFree(limit, r, want, from)
	s.attempts.Wait() // a withdrawal lasts only as long as the agent is busy
	r.SetTrying(false)
	res.obstacle = holds.Obstacle{Taken: true} // used only if the outcome is blocked
	return res
}

// A busy client that is closer to etcd can take each free slot before this one's request arrives,
// without ever joining the queue. A wait therefore joins it once it has lost [minLostRaces] slots,
// and has been trying for maxRacing. Joining sooner would slow a busy fleet, because no release can
// rewrite its slot while the queue has an entry.
const maxRacing = 250 * time.Millisecond

// acquireFree acquires a free slot for the agent, whose reservation of the queue's name is r. The
// from parameter is the number of the slot to try first. If the outcome is blocked, the client
// should join the queue.
func (s slots) acquireFree(limit etcd.Limit, r holds.Reservation, want holds.Want, from int) result {
	search := s.newSearch(want.Slots, from)
	raceUntil := time.Now().Add(maxRacing)

	for s.isWanted() {
		reservation, slot, _ := s.reserveFree(search.free, search.from)
		if slot == noSlot {
			return result{outcome: blocked}
		}

		// A single slot must go to the waiters in order, even if a try-lock takes it in between.
		if want.Slots > 1 {
			r.SetTrying(true) // until tryFree returns
		}

		res := search.try(s.despiteClosing(limit), reservation, slot, want.Value)
		if res.outcome != blocked {
			return res
		}

		if !search.isGuessing() { // the slot was free when it was read, so another client was faster
			reportBlocked(r)
		}
		if search.isOutraced(raceUntil) {
			return result{outcome: blocked}
		}

		free, err := s.awaitEmptyQueue(limit, r, want.Slots, res.grant.Lease)
		if err != nil {
			return failure(nil /* lease */, err)
		}
		search.retryWith(free, slot, res.obstacle)
	}
	return result{outcome: unwanted}
}

// isWanted reports whether the agent still has a waiter to serve. If not, it must stop searching,
// because the last call to give up waits for that.
func (s slots) isWanted() bool {
	_, wanted := s.names.FirstWant(s.name)
	return wanted
}

// Waiters take free slots one at a time, so if every newcomer joined the queue straight away, it
// would never empty and slots would stay free. A newcomer therefore pauses maxPauses times first.
//
// If the queue is moving and could use a free slot, the newcomer pauses for up to maxDraining. A
// large fleet would otherwise refill the queue as fast as releases serve it, and its first client
// would always be handed a slot before it could take a free one. With 100 ms, a fleet of 100 still
// got stuck that way.
const (
	maxPauses   = 3
	maxDraining = 250 * time.Millisecond
)

// awaitEmptyQueue is like [slots.readFree], but gives any waiters some time to leave the queue. r
// is the agent's reservation of the queue's name.
func (s slots) awaitEmptyQueue(
	limit etcd.Limit, r holds.Reservation, slotCount int, lease *etcd.Lease,
) ([]int, error) {
	// If the limit ran out, the agent would start over instead of joining the queue.
	drainUntil := time.Now().Add(min(maxDraining, s.etcd.Timeout/2))
	var previous *mvccpb.KeyValue // the first entry before the last pause

	for pauses := 0; s.isWanted(); pauses++ {
		free, firstEntry, err := s.read(limit, slotCount, lease)
		if err != nil || firstEntry == nil || len(free) == 0 {
			return free, err
		}

		moving := firstEntry.CreateRevision != previous.GetCreateRevision()
		_, usable := keys.SlotFor(keys.Slot(s.name, free[0]), firstEntry)
		draining := moving && usable && time.Now().Before(drainUntil)
		if pauses >= maxPauses && !draining {
			break
		}
		previous = firstEntry

		reportBlocked(r)
		syncutil.Sleep(limit.Ctx, etcd.MinBackoff)
	}
	return nil, nil
}

// reportBlocked records that other clients are in the way, so that a wait can report this if it
// times out before the client has joined the queue.
func reportBlocked(r holds.Reservation) { r.Report(holds.Obstacle{Taken: true}) }
