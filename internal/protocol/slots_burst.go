package protocol

import (
	"math/rand/v2"
	"slices"
	"sync"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// The agent serves one waiter per write, so a burst of calls would wait a long time for slots that
// are free. If enough goroutines are lined up behind the first, it therefore reads the slots, and
// tries one for each of them at the same time.
const (
	// minBurst is how many goroutines make that read worthwhile.
	minBurst = 4

	// A burst takes at most a quarter of the free slots, so that replicas that start together all
	// get some, and late requests can block only so many.
	burstDivisor = 4

	// It never takes the last quarter of all slots, because a distant replica would then lose more
	// races.
	leftFreeDivisor = 4
)

// anySlot is the [goal] for a semaphore. Only the agent's goroutine uses the fields for bursts.
type anySlot struct {
	slots
	attempts sync.WaitGroup // for the goroutines behind the first waiter
	crowded  bool           // too few slots were free, and the backlog hasn't cleared since
}

// startBurst starts attempts for the goroutines behind the first waiter, if there are many of them
// and many free slots. It then returns a free slot for the first waiter, and otherwise noSlot. r is
// the agent's reservation of the queue's name.
func (s *anySlot) startBurst(limit etcd.Limit, r holds.Reservation, slotCount int) (spare int) {
	backlog := s.names.Backlog(s.name, min(slotCount/burstDivisor, maxOperations))
	if backlog < minBurst {
		s.crowded = false
		return noSlot
	}
	if s.crowded {
		return noSlot // an overload must not cost a read per call
	}

	// Releases must keep rewriting their slots during the read, or a busy client loses them all.
	r.SetTrying(true) // until tryFree returns

	// After an error, no slot counts as free. The agent's own attempt is about to meet it too.
	free, _ := s.readFree(limit, slotCount, nil /* lease */)
	size := min(backlog, len(free)/burstDivisor, len(free)-slotCount/leftFreeDivisor)
	s.crowded = size < minBurst
	if size < 1 {
		return noSlot
	}

	start := rand.IntN(len(free)) // so that replicas rarely collide
	free = slices.Concat(free[start:], free[:start])
	for _, slot := range free[:size] {
		s.startAttempt(limit, slot)
	}
	return free[size]
}

// startAttempt claims a waiter, and tries once in the background to acquire this slot for it.
func (s *anySlot) startAttempt(limit etcd.Limit, slot int) {
	reservation, state, _ := s.names.TryReserve(keys.Slot(s.name, slot))
	if state != holds.Free {
		return
	}
	waiter, value := s.names.Claim(s.name, slot)
	if waiter == nil {
		reservation.Yield()
		return
	}

	s.attempts.Go(func() {
		res := s.trySlot(s.despiteClosing(limit), reservation, value)
		if res.outcome != acquired {
			s.names.Unclaim(s.name, waiter)
			return
		}

		given := res.grant.GiveClaimed(s.name, waiter)
		if !given {
			s.releaseGrant(s.etcd.Within(s.live), res.grant, nil /* entry */)
		}
	})
}
