package simulation

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker"
)

// slot acquires and releases a semaphore slot. One call in four picks a random slot count, which
// may be lower than the real one.
func (u *user) slot() {
	limit, value := u.slots, u.value()
	if u.rand.IntN(4) == 0 {
		limit = 1 + u.rand.IntN(u.slots)
	}
	u.mu.Lock()
	u.limit = limit
	u.mu.Unlock()
	s := u.client.Semaphore(semaphore, limit)
	var names []string
	for i := range limit {
		names = append(names, slotName(i))
	}
	switch u.rand.IntN(u.client.tries) {
	case 0:
		u.trySlot(s, names, value+impatient)
	default:
		u.awaitSlot(s, names, value)
	}
}

// trySlot acquires a slot with Lock or TryDo, which don't wait.
func (u *user) trySlot(s locker.Semaphore, names []string, value string) {
	began := time.Now()
	if u.rand.IntN(2) == 0 {
		f := &function{user: u, value: value, done: u.within("Semaphore.TryDo", u.client, timeout), release: timeout}
		ran, err := s.TryDo(context.Background(), value, f.runWithSlot)
		f.done()
		if !ran {
			u.triedSlots(names, value, began, ran, err)
		}
		return
	}
	done := u.within("Semaphore.Lock", u.client, timeout)
	r := s.Lock(context.Background(), value)
	done()
	u.triedSlots(names, value, began, r.Msg == locker.Success, r.Err)
	u.useSlot(r, names, value)
}

// awaitSlot acquires a slot with LockWait or Do.
func (u *user) awaitSlot(s locker.Semaphore, names []string, value string) {
	ctx, cancel := u.patience()
	defer cancel()
	began := time.Now()
	if u.rand.IntN(2) == 0 {
		f := &function{user: u, value: value, done: u.wait(ctx, "Semaphore.Do", slotQueue), release: timeout}
		err := s.Do(ctx, value, f.runWithSlot)
		f.done()
		if !f.ran {
			u.checkFailure(began, err, names...)
		}
		return
	}
	done := u.wait(ctx, "Semaphore.LockWait", slotQueue)
	r := s.LockWait(ctx, value)
	done()
	u.checkFailure(began, r.Err, names...)
	u.useSlot(r, names, value)
}

func (f *function) runWithSlot(ctx context.Context, slot int, token int64) error {
	f.name = slotName(slot)
	return f.run(ctx, token)
}

// useSlot holds the slot for a while and releases it, if r reports success.
func (u *user) useSlot(r locker.Report, names []string, value string) {
	if r.Msg != locker.Success {
		return
	}
	if r.Slot < 0 || r.Slot >= len(names) {
		u.fail("client %s got slot %d, but there are only %d", u.client.name, r.Slot, len(names))
	}
	h := u.beginHold(u, slotName(r.Slot), value, r.Token, r.Done, r.Cause)
	u.keepOrYield(h, r, r.Done)
	u.release(h, r, nil)
}
