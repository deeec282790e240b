package simulation

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker"
)

// useSemaphore acquires and releases a semaphore slot. One call in four picks a random slot count,
// which may be lower than the real one.
func (u *user) useSemaphore() {
	slotCount := u.slots
	if oneIn(u.rand, 4) {
		slotCount = 1 + u.rand.IntN(u.slots)
	}
	u.mu.Lock()
	u.slotCount = slotCount
	u.mu.Unlock()

	sem := u.client.Semaphore(semaphore, slotCount)
	names := slotNames(slotCount)
	value := u.value()
	if oneIn(u.rand, u.client.tries) {
		u.trySlot(sem, names, value+impatient)
		return
	}

	if u.sameValues { // only the slot count then tells the client's waiters apart
		value = u.client.name
	}
	u.awaitSlot(sem, names, value)
}

// trySlot acquires a slot with TryLock or TryDo, which don't wait.
func (u *user) trySlot(sem locker.Semaphore, names []string, value string) {
	began := time.Now()

	if oneIn(u.rand, 2) {
		done := u.within("Semaphore.TryDo", u.client, u.timeout)
		f := u.newCallback("", value, done)
		ran, err := sem.TryDo(context.Background(), value, f.runWithSlot)
		f.done()
		if !ran {
			u.checkSlotTry(names, value, began, ran, err)
			return
		}
		f.checkQuietReturn("Semaphore.TryDo", err)
		return
	}

	done := u.within("Semaphore.TryLock", u.client, u.timeout)
	r := sem.TryLock(context.Background(), value)
	done()
	r = u.checkDenial(r)
	u.checkSlotTry(names, value, began, r.Msg == locker.Success, r.Err)
	u.useSlot(r, names, value)
}

// awaitSlot acquires a slot with LockWait or Do.
func (u *user) awaitSlot(sem locker.Semaphore, names []string, value string) {
	ctx, cancel := u.patience()
	defer cancel()
	began := time.Now()

	if oneIn(u.rand, 2) {
		done := u.wait(ctx, "Semaphore.Do", slotQueue)
		f := u.newCallback("", value, done)
		err := sem.Do(ctx, value, f.runWithSlot)
		f.done()
		if !f.ran {
			u.checkFailure(began, err, names...)
			return
		}
		f.checkQuietReturn("Semaphore.Do", err)
		return
	}

	done := u.wait(ctx, "Semaphore.LockWait", slotQueue)
	r := sem.LockWait(ctx, value)
	done()
	u.checkFailure(began, r.Err, names...)
	u.useSlot(r, names, value)
}

func (f *callback) runWithSlot(ctx context.Context, slot int, token int64) error {
	f.checkSlotInRange(slot, f.slotCount)
	f.name = slotName(slot)
	return f.run(ctx, token)
}

// useSlot holds the slot for a while and releases it, if r reports success.
func (u *user) useSlot(r locker.Report, names []string, value string) {
	if r.Msg != locker.Success {
		return
	}
	u.checkSlotInRange(r.Slot, len(names))

	h := u.beginHold(slotName(r.Slot), value, r.Token, r.Done, r.Cause)
	u.keepOrYield(h, r, r.Done)
	u.release(h, r, nil)
}
