package simulation

import (
	"context"
	"time"

	"github.com/PumpkinSeed/locker"
)

// hold acquires a lock with Lock, TryLock or LockWait, and then releases or detaches it.
func (u *user) hold() {
	var quit chan bool
	if oneIn(u.rand, 4) {
		quit = make(chan bool)
	}
	name, value := u.anyName(), u.value()

	var r locker.Report
	if oneIn(u.rand, u.client.tries) {
		value += impatient
		r = u.try(name, value, quit)
	} else {
		ctx, cancel := u.patience()
		defer cancel()
		r = u.lockWait(ctx, name, value, quit)
	}
	if r.Msg != locker.Success {
		u.checkUnlockNeedsLock(name, quit)
		return
	}

	h := u.beginHold(name, value, r.Token, r.Done, r.Cause)
	if oneIn(u.rand, 10) {
		u.keepToDeadline(h, r)
	} else {
		u.keepOrYield(h, r, r.Done)
	}

	if u.detaches && oneIn(u.rand, 4) {
		u.detach(context.Background(), h, r)
		return
	}
	u.release(h, r, quit)
}

// lockWait calls LockWait, and checks the result.
func (u *user) lockWait(ctx context.Context, name, value string, quit chan bool) locker.Report {
	began := time.Now()
	done := u.wait(ctx, "LockWait", name)
	var r locker.Report
	if quit != nil && oneIn(u.rand, 2) {
		r = u.waitUntilQuit(ctx, name, value, quit)
	} else {
		r = u.client.LockWait(ctx, name, value, quit)
	}
	done()

	u.checkFailure(began, r.Err, name)
	return r
}

// waitUntilQuit calls LockWait without ctx, and closes the quit channel when ctx is done, which
// must end the wait too.
func (u *user) waitUntilQuit(ctx context.Context, name, value string, quit chan bool) locker.Report {
	stop := context.AfterFunc(ctx, func() { close(quit) })
	r := u.client.LockWait(context.Background(), name, value, quit)

	fired := !stop()
	if fired && r.Msg == locker.Success { // the lock arrived first, and the channel releases it
		u.awaitQuit(r)
		return locker.Report{Msg: locker.Fail}
	}
	return r
}

// try calls Lock or TryLock, and checks the result. Only Lock takes a quit channel.
func (u *user) try(name, value string, quit chan bool) locker.Report {
	began := time.Now()
	var r locker.Report
	if quit == nil && oneIn(u.rand, 2) {
		r = u.tryLock(name, value)
	} else {
		done := u.within("Lock", u.client, u.timeout)
		r = u.client.Lock(name, value, quit)
		done()
	}

	u.checkTry(name, value, began, r.Msg == locker.Success, r.Err)
	return r
}

// tryLock calls TryLock. It cancels the context afterward, which must not release the lock.
func (u *user) tryLock(name, value string) locker.Report {
	c := u.beginCall(context.Background(), "TryLock")
	r := u.client.TryLock(c.ctx, name, value)
	c.end()
	r = u.checkDenial(r)

	u.mu.Lock()
	defer u.mu.Unlock()
	if r.Msg == locker.Fail && r.Err == nil {
		u.outcomes["TryLock: already held"]++
	} else {
		u.count("TryLock", r.Err)
	}
	return r
}

// release finishes the work under a lock, and releases the lock through its quit channel, by name,
// or through its [locker.Report].
func (u *user) release(h *hold, r locker.Report, quit chan bool) {
	u.finishWork(h, r)

	u.mu.Lock()
	held := r.Held()
	if held {
		u.beginRelease(h)
	}
	u.mu.Unlock()
	defer u.endRelease(h)

	// Unlocking a reader's key by name releases all readers that share it, whose calls then fail.
	mayUseName := !u.quiet || !isReader(h.lock.name)

	switch {
	case quit != nil && oneIn(u.rand, 2):
		u.quit(h, r, quit)
	case quit != nil && oneIn(u.rand, 2):
		u.unlock(h, held, func() error { return u.client.Unlock(h.lock.name, quit) })
	case held && mayUseName && oneIn(u.rand, 2):
		// Without a channel, the name of a lost lock could refer to another goroutine's later
		// acquisition.
		u.unlock(h, held, func() error { return u.client.Unlock(h.lock.name, nil) })
	default:
		u.unlock(h, held, r.Unlock)
	}
}

// unlock calls the given function to release a lock, and checks the result. wasHeld is whether the
// lock was still held just before.
func (u *user) unlock(h *hold, wasHeld bool, unlock func() error) {
	c := unlockCall{began: time.Now(), wasHeld: wasHeld}
	done := u.within("Unlock", u.client, u.timeout)
	c.err = unlock()
	done()
	u.checkQuietCall("Unlock", c.err)

	u.mu.Lock()
	defer u.mu.Unlock()
	u.checkUnlockConfirmed(h, c)
	u.checkUnlockReportsLoss(h, c)
	u.checkUnlockInventsNoLoss(h, c)
	u.checkReleaseAwaited(h, c.began)
}

// quit releases a lock by closing its quit channel or by sending on it.
func (u *user) quit(h *hold, r locker.Report, quit chan bool) {
	if oneIn(u.rand, 2) {
		close(quit)
		u.awaitQuit(r)
		return
	}

	select {
	case quit <- true:
		u.awaitQuit(r)
	case <-time.After(grace):
		u.checkIgnoredQuit(h, r)
	}
}

// shareQuit acquires up to three locks with one quit channel. It sends a value to release one of
// them, and closes the channel to release the rest.
func (u *user) shareQuit() {
	quit := make(chan bool)
	var held []locker.Report
	for _, name := range lockNames(min(3, u.names)) {
		value := u.value() + impatient
		r := u.try(name, value, quit)
		if r.Msg == locker.Success {
			u.beginHold(name, value, r.Token, r.Done, r.Cause)
			held = append(held, r)
		}
	}
	if len(held) == 0 {
		return
	}
	u.keep(held[0].Done)

	select {
	case quit <- true:
		time.Sleep(100 * time.Millisecond) // let the client release a lock, even if it is delayed
		u.checkQuitReleasedOne(held)
	case <-time.After(grace):
		u.checkIgnoredSharedQuit(held)
	}

	close(quit)
	u.awaitQuit(held...)
}

// awaitQuit waits for the releases that a quit channel has triggered, which must start immediately.
func (u *user) awaitQuit(reports ...locker.Report) {
	done := u.within("quitting", u.client, 0)
	for _, r := range reports {
		<-r.Done
	}
	done()
}
