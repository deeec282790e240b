package simulation

import (
	"context"
	"errors"
	"time"

	"github.com/PumpkinSeed/locker"
)

// detachTTLs are the TTLs of detached locks. Some need rounding, and the last two outlast the
// simulation, so expiry can't hide a missing release.
var detachTTLs = []time.Duration{300 * time.Millisecond, 2 * time.Second, 2400 * time.Millisecond, 4 * time.Second, time.Hour, 365 * 24 * time.Hour}

// detach detaches a lock, and then uses its token if that succeeds.
func (u *user) detach(ctx context.Context, h *hold, r locker.Report) {
	name, ttl := h.lock.name, pick(u.rand, detachTTLs...)
	d := &detachment{client: u.client, from: h.version, began: time.Now()}
	c := u.beginCall(ctx, "Detach")
	u.mu.Lock()
	u.note("client %s detaches %s with token %d for %v", u.client.name, name, r.Token, ttl)
	u.detachments[acquisition{name, h.value}] = d
	held := r.Held()
	if held {
		u.beginRelease(h)
	}
	u.mu.Unlock()
	token, err := r.Detach(c.ctx, ttl)
	c.end()
	u.endRelease(h)
	if r.Held() {
		u.fail("client %s still holds %s after Detach returned %v", u.client.name, name, err)
	}
	if err != nil {
		u.detachFailed(c, d, h, held, err)
		return
	}
	if cause, err := r.Cause(), r.Unlock(); !held || !errors.Is(cause, locker.ErrReleased) || !errors.Is(err, locker.ErrNotHeld) {
		u.fail("client %s detached %s (held: %t); Cause returned %v, and Unlock returned %v", u.client.name, name, held, cause, err)
	}
	if v := u.detachSucceeded(d, h, token); v != nil {
		u.promise(h.lock, v, c.began, c.began.Add(ttl))
		u.useToken(lockToken{name, token})
	}
}

// detachSucceeded checks the token that Detach returned, and returns the detached version. The
// commit itself is checked by checkMove. It locks u.mu.
func (u *user) detachSucceeded(d *detachment, h *hold, token int64) *version {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.note("client %s detached %s with token %d", u.client.name, h.lock.name, token)
	u.count("Detach", nil)
	d.succeeded = true
	v := h.lock.version(h.value, token)
	if !v.isDetached() || token <= h.revision {
		u.broken("client %s: Detach of %s with token %d returned token %d, but etcd had no such detached lock", u.client.name, h.lock.name, h.revision, token)
		return nil
	}
	if !u.acked[token] {
		u.outcomes["Detach: ok, after a lost response"]++
	}
	return v
}

// detachFailed checks that Detach had a reason to fail. ErrLost is accepted if the lock was already
// lost or a backup has been restored. Otherwise it is a violation if the key is still detached by
// this call, or if it is unchanged in a settled simulation. It locks u.mu.
func (u *user) detachFailed(c *call, d *detachment, h *hold, held bool, err error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	d.failed = time.Now()
	u.note("client %s failed to detach %s: %v", u.client.name, h.lock.name, err)
	u.count("Detach", err)
	if h.next.isDetached() {
		u.outcomes["Detach: failed after taking effect"]++
	}
	switch {
	case !errors.Is(err, locker.ErrLost):
		u.checkError(c, "Detach", h.lock.name, err)
	case !held, !u.restoredAt.Before(h.began):
	case h.next.isDetached() && h.next.ended.IsZero():
		u.broken("client %s: Detach of %s did not recognize its own effect: %v", u.client.name, h.lock.name, err)
	case h.ended.IsZero() && u.settled(): // in the storm, the new lease may expire before it is used
		u.broken("client %s: Detach of %s failed although the key is unchanged: %v", u.client.name, h.lock.name, err)
	}
}

// useToken extends a detached lock a few times. It then releases the lock, or abandons it to expire
// or to be released by another client.
func (u *user) useToken(t lockToken) {
	for range u.rand.IntN(4) {
		u.keep(nil)
		u.extend(t)
	}
	// Extend repeatedly, like a heartbeat, for long enough to span an etcd leader's pause.
	if u.stormy() && u.rand.IntN(4) == 0 {
		for n := u.rand.IntN(30); n > 0 && !errors.Is(u.extend(t), locker.ErrLost); n-- {
			time.Sleep(upTo(u.rand, grace))
		}
	}
	if u.rand.IntN(8) == 0 {
		return
	}
	u.keep(nil)
	for range 4 {
		if err := u.releaseToken(t); err == nil || errors.Is(err, locker.ErrLost) {
			return
		}
	}
}

// useForeignToken calls Extend or Release with a token that this user did not get from Detach:
// either the current one, which may belong to an attached holder, or a recent one.
func (u *user) useForeignToken() {
	t := lockToken{name: u.anyName()}
	if u.rand.IntN(3) > 0 {
		t.token = u.holder(t.name)
	} else {
		u.mu.Lock()
		if versions := u.lock(t.name).versions; len(versions) > 0 {
			t.token = pick(u.rand, versions[max(0, len(versions)-4):]...).revision
		}
		u.mu.Unlock()
	}
	switch {
	case t.token == 0:
	case u.rand.IntN(2) == 0:
		u.extend(t)
	default:
		u.releaseToken(t)
	}
}

// beginTokenCall starts a call to Extend or Release. It locks u.mu.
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
	l, v := u.lock(t.name), u.checkTokenCall(c, "Extend", t, err)
	u.mu.Unlock()
	if err != nil || v == nil {
		return err
	}
	// This is etcd's minimum TTL of 2 s, minus the client's safety margin.
	if least := 1800 * time.Millisecond; until.Sub(c.began) < least {
		u.fail("client %s: Extend of %s promised only %v", u.client.name, t.name, until.Sub(c.began))
	}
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
	v := u.checkTokenCall(c, "Release", t, err)
	switch {
	case !u.restoredAt.Before(c.began):
	case errors.Is(err, locker.ErrLost): // the call did nothing, so it can't excuse an early loss
		u.releases[t]--
		if v != nil {
			u.checkPromise(u.lock(t.name), v)
		}
	case err == nil && v != nil && v.ended.IsZero():
		u.broken("client %s released %s, but token %d still holds it", u.client.name, t.name, t.token)
	}
	return err
}
