package simulation

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/PumpkinSeed/locker"
)

// hold acquires a lock with Lock, TryLock or LockWait, and then releases or detaches it.
func (u *user) hold() {
	var quit chan bool
	if u.rand.IntN(4) == 0 {
		quit = make(chan bool)
	}
	name, value := u.anyName(), u.value()
	var r locker.Report
	began := time.Now()
	if u.rand.IntN(u.client.tries) == 0 {
		value += impatient
		if quit == nil && u.rand.IntN(2) == 0 {
			r = u.tryLock(name, value)
		} else {
			done := u.within("Lock", u.client, timeout)
			r = u.client.Lock(name, value, quit)
			done()
		}
		u.tried(name, value, began, r.Msg == locker.Success, r.Err)
	} else {
		ctx, cancel := u.patience()
		defer cancel()
		done := u.wait(ctx, "LockWait", name)
		r = u.client.LockWait(ctx, name, value, quit)
		done()
		u.checkFailure(began, r.Err, name)
	}
	if r.Msg != locker.Success {
		return
	}
	h := u.beginHold(u, name, value, r.Token, r.Done, r.Cause)
	if u.rand.IntN(10) == 0 {
		u.keepToDeadline(h, r)
	} else {
		u.keepOrYield(h, r, r.Done)
	}
	if u.detaches && u.rand.IntN(4) == 0 {
		u.detach(context.Background(), h, r)
		return
	}
	u.release(h, r, quit)
}

// tryLock calls TryLock. It cancels the context afterward, which must not release the lock.
func (u *user) tryLock(name, value string) locker.Report {
	call := u.beginCall(context.Background(), "TryLock")
	r := u.client.TryLock(call.ctx, name, value)
	call.end()
	u.mu.Lock()
	defer u.mu.Unlock()
	if r.Msg == locker.Fail && r.Err == nil {
		u.outcomes["TryLock: already held"]++
	} else {
		u.count("TryLock", r.Err)
	}
	return r
}

// release releases a lock through its quit channel, by name, or through its [locker.Report].
func (u *user) release(h *hold, r locker.Report, quit chan bool) {
	u.mu.Lock()
	held := r.Held()
	if held {
		u.beginRelease(h)
	}
	u.mu.Unlock()
	defer u.endRelease(h)
	switch {
	case quit != nil && u.rand.IntN(2) == 0:
		u.quit(h, r, quit)
	// If the lock was already lost, its name could refer to another goroutine's later acquisition.
	case held && u.rand.IntN(2) == 0:
		u.unlock(h, held, func() error { return u.client.Unlock(h.lock.name, nil) })
	default:
		u.unlock(h, held, r.Unlock)
	}
}

// unlock calls the given function to release a lock, and checks the result. held is whether the
// lock was still held just before. The rules are:
//   - Success requires that the lock was held, and that its key is gone unless other readers share
//     it.
//   - Once the simulation has settled, ErrLost requires that the key was removed before the call,
//     or by an external writer during it.
//   - Once the simulation has settled, the call must fail if an external writer had already removed
//     the key.
func (u *user) unlock(h *hold, held bool, unlock func() error) {
	began, done := time.Now(), u.within("Unlock", u.client, timeout)
	err := unlock()
	done()
	u.mu.Lock()
	defer u.mu.Unlock()
	switch {
	case err == nil && !held:
		u.broken("client %s released %s without an error after losing it", u.client.name, h.lock.name)
	case err == nil && h.ended.IsZero() && !u.sharesReaderKey(h, u.client, began):
		u.broken("client %s released %s, but the key still exists", u.client.name, h.lock.name)
	case err == nil && h.excused && h.ended.Before(began) && u.settled() &&
		u.unless(unnoticedReader, began.Sub(h.ended) <= u.ttl/3+grace && u.sharesReaderKey(h, u.client, began)) &&
		u.unless(resentRelease, u.gentle || u.lagging || u.client.latency >= 10*time.Millisecond):
		u.broken("client %s released %s without an error after an operator took it away", u.client.name, h.lock.name)
	case held && errors.Is(err, locker.ErrLost) && u.settled() && !h.lock.takenAway(began) && h.ended.After(began):
		u.broken("client %s released %s, but got the error %v", u.client.name, h.lock.name, err)
	}
}

// quit releases a lock by closing its quit channel or by sending on it.
func (u *user) quit(h *hold, r locker.Report, quit chan bool) {
	if u.rand.IntN(2) == 0 {
		close(quit)
	} else {
		select {
		case quit <- true:
		case <-time.After(grace):
			if r.Cause() == nil {
				u.fail("client %s did not receive from the quit channel of %s", u.client.name, h.lock.name)
			}
			return
		}
	}
	done := u.within("quitting", u.client, 0)
	<-r.Done
	done()
}

// shareQuit acquires up to three locks with one quit channel. It checks that sending a value
// releases exactly one of them, unless one was lost, and that closing the channel releases the
// rest.
func (u *user) shareQuit() {
	quit := make(chan bool)
	var held []locker.Report
	for i := range min(3, u.names) {
		name, value, began, done := string(rune('a'+i)), u.value()+impatient, time.Now(), u.within("Lock", u.client, timeout)
		r := u.client.Lock(name, value, quit)
		done()
		u.tried(name, value, began, r.Msg == locker.Success, r.Err)
		if r.Msg == locker.Success {
			u.beginHold(u, name, value, r.Token, r.Done, r.Cause)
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
		released, lost := 0, 0
		for _, r := range held {
			switch cause := r.Cause(); {
			case errors.Is(cause, locker.ErrReleased):
				released++
			case cause != nil:
				lost++
			}
		}
		if released > 1 || released == 0 && lost == 0 {
			u.fail("client %s released %d of %d locks for one value on their shared quit channel", u.client.name, released, len(held))
		}
	case <-time.After(grace):
		if slices.ContainsFunc(held, locker.Report.Held) {
			u.fail("client %s did not receive from a quit channel that its locks share", u.client.name)
		}
	}
	close(quit)
	done := u.within("quitting", u.client, 0)
	for _, r := range held {
		<-r.Done
	}
	done()
}
