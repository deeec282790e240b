package simulation

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/PumpkinSeed/locker"
)

// A user is a goroutine that acquires locks through a client.
type user struct {
	*simulation
	client *client
	name   string
	rand   *rand.Rand
	values int
	limit  int // the slot count of the user's latest semaphore call; guarded by rules.mu

	deadline time.Time // of the current operation; zero unless it is a blocking call
}

// act pauses, and then performs one random operation.
func (u *user) act() {
	pause := upTo(u.rand, u.client.pause)
	if u.client.together {
		pause = u.client.pause - time.Since(u.start)%u.client.pause
	}
	time.Sleep(pause)
	u.client.link.AwaitThaw()
	u.deadline = time.Time{}
	if u.deaf || u.slots > 0 && u.rand.IntN(2) == 0 {
		u.slot()
		return
	}
	if (u.rw || *everyRW) && u.rand.IntN(2) == 0 {
		u.readOrWrite()
		return
	}
	if u.detaches && u.rand.IntN(10) == 0 {
		u.useForeignToken()
		return
	}
	switch n := u.rand.IntN(20); {
	case n < 12 || u.hasty || u.client.together:
		u.hold()
	case n < 14:
		u.do("Do", u.client.Do)
	case n < 15:
		u.tryDo()
	case n < 16:
		u.doAll()
	case n < 17:
		u.do("Lead", u.client.Lead)
	case n < 19:
		u.read()
	case u.rand.IntN(3) == 0:
		u.watch()
	case u.rand.IntN(2) == 0:
		u.follow()
	default:
		u.shareQuit()
	}
}

// value returns a value that is unique to one call.
func (u *user) value() string {
	u.values++
	return fmt.Sprintf("%s.%d", u.name, u.values)
}

func (u *user) anyName() string {
	if u.client.together {
		return "a"
	}
	return string(rune('a' + u.rand.IntN(u.names)))
}

// patience returns a context that limits how long a blocking call waits.
func (u *user) patience() (context.Context, context.CancelFunc) {
	patience := u.client.patience
	if !u.hasty {
		patience = upTo(u.rand, patience)
	}
	u.deadline = time.Now().Add(patience)
	ctx, cancel := context.WithDeadline(context.Background(), u.deadline)
	if u.client.together {
		go u.giveUp(ctx, cancel, upTo(u.rand, patience))
	}
	return ctx, cancel
}

// giveUp waits for the duration after, and then cancels a call just as the next message arrives,
// which may be the one that grants the lock.
func (u *user) giveUp(ctx context.Context, cancel func(), after time.Duration) {
	select {
	case <-time.After(after):
	case <-ctx.Done():
		return
	}
	select {
	case <-u.client.link.Arrival():
		cancel()
	case <-ctx.Done():
	}
}

// A call is a non-blocking call that takes a context.
type call struct {
	ctx      context.Context
	began    time.Time
	end      func() // must be called when the call has returned
	canceled bool   // set by end if the context was done by then
}

// beginCall starts a call. One context in four is canceled early: before the call, while a request
// is in flight, or just as a response arrives.
func (u *user) beginCall(parent context.Context, method string) *call {
	ctx, cancel := context.WithCancel(parent)
	after := upTo(u.rand, 6*(u.client.latency+time.Millisecond/2)) // up to three round trips
	switch u.rand.IntN(20) {
	case 0:
		cancel()
	case 1, 2:
		time.AfterFunc(after, cancel)
	case 3, 4:
		go u.giveUp(ctx, cancel, after)
	}
	c, done := &call{ctx: ctx, began: time.Now()}, u.within(method, u.client, timeout)
	c.end = func() {
		c.canceled = ctx.Err() != nil
		cancel()
		done()
	}
	return c
}

// keep holds a lock for a random time, or until done is closed.
func (u *user) keep(done <-chan struct{}) {
	term := upTo(u.rand, u.client.term)
	if u.rand.IntN(10) == 0 && !u.deaf {
		term = upTo(u.rand, 2*u.ttl)
	}
	select {
	case <-time.After(term):
	case <-done:
	}
	u.client.link.AwaitThaw()
}

// keepOrYield holds a lock for a random time, or until done is closed. Some holders call Contended,
// and keep the lock until it signals a waiter, often for long enough that a missed signal would
// exceed [simulation.signalLimit].
func (u *user) keepOrYield(h *hold, r locker.Report, done <-chan struct{}) {
	if !u.yields || u.rand.IntN(5) > 0 {
		u.keep(done)
		return
	}
	if u.rand.IntN(2) == 0 {
		u.keep(done)
	}
	asked, contended := time.Now(), r.Contended()
	select {
	case <-contended:
	case <-done:
	case <-time.After(upTo(u.rand, 2*u.signalLimit())):
	}
	u.checkContended(h, asked, contended)
	if contended == nil || r.Contended() != contended {
		u.fail("client %s: Contended of %s returned nil or two different channels", u.client.name, h.lock.name)
	}
	u.client.link.AwaitThaw()
}

// keepToDeadline holds a lock for up to two TTLs. It wakes up exactly at each lease deadline, to
// check that Held turns false on time even if the client's timer has not fired yet.
func (u *user) keepToDeadline(h *hold, r locker.Report) {
	for end := time.Now().Add(upTo(u.rand, 2*u.ttl)); r.Held() && time.Now().Before(end); {
		time.Sleep(min(r.Remaining(), time.Until(end)))
		if r.Held() && r.Remaining() == 0 {
			u.fail("client %s believes that it holds %s, but the lease's deadline has passed", u.client.name, h.lock.name)
			return
		}
	}
	u.client.link.AwaitThaw()
}
