package simulation

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker"
)

// detachTTLs are the TTLs of detached locks. Some need rounding, and the last two outlast the
// simulation, so expiry can't hide a missing release.
var detachTTLs = []time.Duration{
	300 * time.Millisecond,
	2 * time.Second,
	2400 * time.Millisecond,
	4 * time.Second,
	time.Hour,
	365 * 24 * time.Hour,
}

// detach detaches a lock, and then uses its token if that succeeds.
func (u *user) detach(ctx context.Context, h *hold, r locker.Report) {
	name := h.lock.name
	ttl := pick(u.rand, detachTTLs...)
	if u.quiet { // no operator frees an abandoned lock, so it has to expire
		ttl = quietTTL(u.rand)
	}
	d := &detachment{client: u.client, from: h.version, began: time.Now()}
	c := u.beginCall(ctx, "Detach")

	u.mu.Lock()
	u.note("client %s detaches %s with token %d for %v", u.client.name, name, r.Token, ttl)
	u.detachments[acquisition{name, h.value}] = d
	wasHeld := r.Held()
	if wasHeld {
		u.beginRelease(h)
	}
	u.mu.Unlock()

	token, err := r.Detach(c.ctx, ttl)
	c.end()
	u.endRelease(h)

	u.checkNotHeldAfterDetach(h, r, err)
	if err != nil {
		u.detachFailed(c, d, h, wasHeld, err)
		return
	}
	u.checkDetachedReport(h, r, wasHeld)

	v := u.detachSucceeded(d, h, token)
	if v == nil {
		return
	}
	u.promise(h.lock, v, c.began, c.began.Add(ttl))
	u.useToken(lockToken{name, token})
}

// detachSucceeded records and checks the token that Detach returned. It returns the detached
// version, or nil if there is none.
func (u *user) detachSucceeded(d *detachment, h *hold, token int64) *version {
	u.mu.Lock()
	defer u.mu.Unlock()

	d.succeeded = true
	u.note("client %s detached %s with token %d", u.client.name, h.lock.name, token)
	u.count("Detach", nil)

	v := u.checkDetachedToken(h, token)
	if v != nil && !u.acked[token] {
		u.outcomes["Detach: ok, after a lost response"]++
	}
	return v
}

// detachFailed records and checks the error that Detach returned.
func (u *user) detachFailed(c *call, d *detachment, h *hold, wasHeld bool, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()

	d.failed = time.Now()
	u.note("client %s failed to detach %s: %v", u.client.name, h.lock.name, err)
	u.count("Detach", err)
	if h.next.isDetached() {
		u.outcomes["Detach: failed after taking effect"]++
	}

	if errors.Is(err, locker.ErrLost) {
		u.checkDetachInventsNoLoss(h, wasHeld, err)
	} else {
		u.checkError(c, h.lock.name, err)
	}
}

// useToken extends a detached lock a few times. It then releases the lock, or abandons it to expire
// or to be released by another client.
func (u *user) useToken(t lockToken) {
	for range u.rand.IntN(4) {
		u.keep(nil)
		u.extend(t)
	}
	if u.stormy() && oneIn(u.rand, 4) {
		u.heartbeat(t)
	}

	if abandons := oneIn(u.rand, 8); abandons {
		return
	}
	u.keep(nil)

	const attempts = 4
	for range attempts {
		err := u.releaseToken(t)
		if err == nil || errors.Is(err, locker.ErrLost) {
			return
		}
	}
}

// heartbeat extends a detached lock repeatedly, for long enough to span an etcd leader's pause.
func (u *user) heartbeat(t lockToken) {
	for range u.rand.IntN(30) {
		err := u.extend(t)
		if errors.Is(err, locker.ErrLost) {
			return
		}
		time.Sleep(upTo(u.rand, grace))
	}
}

// useForeignToken calls Extend or Release with a token that this user did not get from Detach:
// either the current one, which may belong to an attached holder, or a recent one.
func (u *user) useForeignToken() {
	t := lockToken{name: u.anyName()}
	if oneIn(u.rand, 3) {
		t.token = u.recentToken(t.name)
	} else {
		t.token = u.holder(t.name)
	}
	if t.token == 0 {
		return
	}

	if oneIn(u.rand, 2) {
		u.extend(t)
	} else {
		u.releaseToken(t)
	}
}

// recentToken returns one of a lock's last four tokens, or 0 if it has had none.
func (u *user) recentToken(name string) int64 {
	u.mu.Lock()
	defer u.mu.Unlock()

	versions := u.lock(name).versions
	if len(versions) == 0 {
		return 0
	}
	recent := versions[max(0, len(versions)-4):]
	return pick(u.rand, recent...).revision
}

// beginTokenCall starts a call to Extend or Release.
func (u *user) beginTokenCall(method string, t lockToken) *call {
	u.mu.Lock()
	u.note("client %s calls %s for %s with token %d", u.client.name, method, t.name, t.token)
	u.tokenCalls[tokenCall{u.client.name, method, t}] = true
	if method == "Release" {
		u.releases[t]++
	}
	u.mu.Unlock()

	return u.beginCall(context.Background(), method)
}

// extend calls Extend and checks the result.
func (u *user) extend(t lockToken) error {
	c := u.beginTokenCall("Extend", t)
	until, err := u.client.Extend(c.ctx, t.name, t.token)
	c.end()

	u.mu.Lock()
	l := u.lock(t.name)
	v := u.checkTokenCall(c, t, err)
	u.mu.Unlock()
	if err != nil || v == nil {
		return err
	}

	u.checkExtension(t, until.Sub(c.began))
	u.promise(l, v, c.began, until)
	return nil
}

// releaseToken calls Release and checks the result.
func (u *user) releaseToken(t lockToken) error {
	c := u.beginTokenCall("Release", t)
	err := u.client.Release(c.ctx, t.name, t.token)
	c.end()

	u.mu.Lock()
	defer u.mu.Unlock()
	v := u.checkTokenCall(c, t, err)
	if u.restoredSince(c.began) {
		return err // the restore may have undone the call's effect
	}

	switch {
	case errors.Is(err, locker.ErrLost): // the call did nothing, so it can't excuse an early loss
		u.releases[t]--
		if v != nil {
			u.checkPromise(u.lock(t.name), v)
		}
	case err == nil && v != nil:
		u.checkReleased(t, v)
	}
	return err
}
