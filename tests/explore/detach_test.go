package explore

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxUndo is how long a lock may stay detached after Detach has failed and the faults are over.
const maxUndo = time.Second

// detachAndRelease detaches the lock. The last client, which may be another one, then extends it
// and releases it twice. The second release must leave the next holder alone.
func detachAndRelease(u *user) {
	r := lockWait(u)
	h := u.detach(r)
	if h == nil {
		return
	}

	ctx := context.Background()
	c := u.lastClient()
	h.byToken("Extend", c, func() error {
		until, err := c.Extend(ctx, lock, h.Token)
		if err == nil {
			h.trustUntil(until)
		}
		return err
	})
	u.keep(h.Done)
	u.end(h)

	release := func() error { return c.Release(ctx, lock, h.Token) }
	if err := h.byToken("Release", c, release); err != nil {
		return
	}
	h.trustUntil(time.Time{})

	u.await(&event{text: u.name + " releases the lock again", turn: ends}, nil /* never canceled */)
	err := h.byToken("Release", c, release)
	h.checkReleased(err)
}

// checkReleased checks the result of releasing a detached lock for the second time.
//
// Guarantee: Release invalidates the token.
func (h *hold) checkReleased(err error) {
	h.mu.Lock()
	defer h.mu.Unlock()

	stillValid := err == nil || h.hasKeyLocked()
	if stillValid && !h.wasRestoredLocked() {
		h.broken("%s released the lock, but its token is still valid", h.name)
	}
}

// detachOrTamper detaches the lock and leaves it to expire. If the lock has an attached holder, it
// tries that holder's token instead, which must not work.
func detachOrTamper(u *user) {
	r := u.checkDenial(u.client.TryLock(u.ctx, lock, u.name))
	u.detach(r)

	alreadyHeld := r.Msg != locker.Success && r.Err == nil
	if alreadyHeld {
		u.tamper()
	}
}

// tamper tries to use the current holder's token.
//
// Guarantee: Extend and Release work only on a detached lock.
func (u *user) tamper() {
	holder, err := u.client.Holder(u.ctx, lock)
	if err != nil {
		return
	}

	u.mu.Lock()
	exists := u.versionLocked(lock, holder.Token).key != ""
	u.mu.Unlock()
	if !exists {
		u.broken("%s: Holder returned the token %d, which the lock never had", u.name, holder.Token)
	}
	if keys.IsDetached(holder.Lease) {
		return
	}

	_, extendErr := u.client.Extend(u.ctx, lock, holder.Token)
	releaseErr := u.client.Release(u.ctx, lock, holder.Token)
	if extendErr == nil || releaseErr == nil {
		u.broken("%s used the token of an attached holder: Extend: %v, Release: %v", u.name, extendErr, releaseErr)
	}
}

// detach detaches the lock that a call has acquired. It returns a [hold] that lasts for as long as
// the API lets the user rely on the lock, or nil if the call or Detach failed.
func (u *user) detach(r locker.Report) *hold {
	if r.Msg != locker.Success {
		u.returned(false /* ran */, r.Err)
		return nil
	}

	attached := u.begin(r, lock)
	u.end(attached)
	u.mu.Lock()
	u.detaches = true
	u.mu.Unlock()

	began := time.Now()
	token, err := r.Detach(u.ctx, ttl)
	if r.Held() {
		u.broken("%s: the Report is still held after Detach", u.name)
	}
	if err != nil {
		u.mu.Lock()
		u.detachFailed = time.Now()
		u.mu.Unlock()
		u.returned(true /* ran */, err)
		return nil
	}

	return u.beginDetached(token, began.Add(ttl-warning))
}

// beginDetached is like [user.begin] for a detached lock that the user may rely on until a time.
func (u *user) beginDetached(token int64, until time.Time) *hold {
	done := make(chan struct{})
	if !time.Now().Before(until) {
		close(done)
	}

	h := u.beginAs(&hold{
		Report:   locker.Report{Msg: locker.Success, Token: token, Done: done},
		lock:     lock,
		detached: true,
	})
	if h.Held() {
		h.expiry = time.AfterFunc(time.Until(until), func() { close(done) })
	}
	h.until = until
	return h
}

// trustUntil sets the time until which the user may rely on a detached lock.
func (h *hold) trustUntil(until time.Time) {
	h.until = until
	if h.expiry == nil {
		return
	}

	wasRunning := h.expiry.Stop()
	if wasRunning {
		h.expiry.Reset(time.Until(until))
	}
}

// byToken runs call, an Extend or Release by the given client.
//
// Guarantee: the call returns within the client's timeout plus [grace], and fails only for a cause.
func (h *hold) byToken(method string, c *client, call func() error) error {
	began := time.Now()
	err := call()

	h.mu.Lock()
	defer h.mu.Unlock()

	h.note("%s: %s in client %s returned %v", h.name, method, c.name, err)
	if took := time.Since(began); took > timeout+grace {
		h.broken("%s: %s took %v", h.name, method, took)
	}
	if err != nil && !h.mayFailByTokenLocked(c, err) {
		h.broken("%s of %s failed with an error that no fault explains: %v", method, h.name, err)
	}
	return err
}

// mayFailByTokenLocked reports whether something that has happened explains the error of an Extend
// or Release by the given client.
func (h *hold) mayFailByTokenLocked(c *client, err error) bool {
	promiseOver := !time.Now().Before(h.until)
	mayBeGone := promiseOver || h.removalLocked() != nil || h.wasRestoredLocked()

	lockLost := errors.Is(err, locker.ErrLost) && mayBeGone
	timedOut := errors.Is(err, locker.ErrNoAnswer) && c.isDelayedLocked()
	clientClosed := errors.Is(err, locker.ErrClosed) && c.closing
	clusterReplaced := errors.Is(err, failure.ErrTwoClusters) && h.newCluster
	return lockLost || timedOut || clientClosed || clusterReplaced
}

// checkDetachLocked checks a put that moves a lock to a detached lease.
//
// Guarantee: a client detaches only a lock that it holds, and the lock is never free in between.
func (h *history) checkDetachLocked(kv *mvccpb.KeyValue) {
	before := h.keys[string(kv.Key)]
	owner := h.owners[kv.Lease]

	wasAttached := !keys.IsDetached(before.GetLease())
	sameHolder := h.owners[before.GetLease()] == owner && string(before.GetValue()) == string(kv.Value)
	if !wasAttached || !sameHolder {
		h.broken("client %s detached a lock that it did not hold, at revision %d", owner, kv.ModRevision)
	}
}

// sharesTokenLocked reports whether a detached lock has the same token as one from before a
// restore. That is a documented consequence of restoring without bumping the revision, and lets the
// earlier holder release the lock.
func (h *history) sharesTokenLocked(kv *mvccpb.KeyValue) bool {
	if !keys.IsDetached(kv.Lease) {
		return false
	}

	current := h.versionLocked(lock, kv.ModRevision)
	return slices.ContainsFunc(h.holds, func(held *hold) bool {
		predatesRestore := held.version.restores < current.restores
		return held.detached && held.Token == kv.ModRevision && predatesRestore
	})
}

// checkUndoneLocked checks the users whose Detach has failed.
//
// Guarantee: the client releases the lock, within [maxUndo] once the faults are over.
func (h *history) checkUndoneLocked() {
	kv := h.keys[lock]
	if !keys.IsDetached(kv.GetLease()) || h.wasRestoredLocked() {
		return
	}

	for _, u := range h.users {
		needsUndo := !u.detachFailed.IsZero() && u.hasValueIn(kv)
		if !needsUndo || u.client.closing {
			continue
		}

		stayed := min(time.Since(u.detachFailed), time.Since(h.calm))
		if stayed > maxUndo {
			u.detachFailed = time.Time{} // report it only once
			h.broken("the lock of %s is still detached %v after Detach failed", u.name, stayed)
		}
	}
}

// mayLeaveLocked reports whether a lease may outlive Close because it belongs to a detached lock.
// After a failed Detach, that is allowed only if the client's messages may have been delayed.
func (c *client) mayLeaveLocked(lease int64) bool {
	if !keys.IsDetached(lease) {
		return false
	}
	return slices.ContainsFunc(c.users, func(u *user) bool {
		mustBeUndone := !u.detachFailed.IsZero() && !c.isDelayedLocked()
		return u.client == c && u.detaches && !mustBeUndone
	})
}
