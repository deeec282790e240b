package explore

import (
	"context"
	"errors"
	"slices"
	"strings"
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
	h := u.detach(u.client.LockWait(u.ctx, lock, u.name, nil))
	if h == nil {
		return
	}
	by, ctx := u.clients[len(u.clients)-1], context.Background()
	h.byToken("Extend", by, func() error {
		until, err := by.Extend(ctx, lock, h.Token)
		if err == nil {
			h.trustUntil(until)
		}
		return err
	})
	u.keep(h.Done)
	u.end(h)
	release := func() error { return by.Release(ctx, lock, h.Token) }
	if h.byToken("Release", by, release) == nil {
		h.trustUntil(time.Time{})
		u.await(&event{text: u.name + " releases the lock again", turn: ends}, nil)
		err := h.byToken("Release", by, release)
		u.mu.Lock()
		defer u.mu.Unlock()
		if (err == nil || h.hasKeyLocked()) && u.restores == 0 {
			u.broken("%s released the lock, but its token is still valid", u.name)
		}
	}
}

// detachOrTamper detaches the lock and leaves it to expire. If the lock has an attached holder, it
// tries that holder's token instead, which must not work.
func detachOrTamper(u *user) {
	r := u.client.TryLock(u.ctx, lock, u.name)
	if h := u.detach(r); h != nil || r.Msg == locker.Success || r.Err != nil {
		return
	}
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
	_, extended := u.client.Extend(u.ctx, lock, holder.Token)
	if released := u.client.Release(u.ctx, lock, holder.Token); extended == nil || released == nil {
		u.broken("%s used the token of an attached holder: Extend: %v, Release: %v", u.name, extended, released)
	}
}

// detach detaches the lock that a call has acquired. It returns a [hold] that lasts for as long as
// the API lets the user rely on the lock, or nil if the call or Detach failed.
func (u *user) detach(r locker.Report) *hold {
	if r.Msg != locker.Success {
		u.returned(false, r.Err)
		return nil
	}
	u.end(u.begin(r, lock))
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
		u.returned(true, err)
		return nil
	}
	done := make(chan struct{})
	until := began.Add(ttl - warning)
	if !time.Now().Before(until) {
		close(done)
	}
	h := u.beginAs(&hold{Report: locker.Report{Msg: locker.Success, Token: token, Done: done}, lock: lock, detached: true})
	if h.Held() {
		h.expiry = time.AfterFunc(time.Until(until), func() { close(done) })
	}
	h.until = until
	return h
}

// trustUntil sets the time until which the user may rely on a detached lock.
func (h *hold) trustUntil(until time.Time) {
	h.until = until
	if h.expiry != nil && h.expiry.Stop() {
		h.expiry.Reset(time.Until(until))
	}
}

// byToken runs call, an Extend or Release by the given client, and checks that it returns in time.
// It accepts only these errors:
//   - ErrLost, if the promised time has passed, the key was tampered with, or a backup was
//     restored.
//   - ErrNoAnswer, if the client's messages may have been delayed.
//   - ErrClosed, if the client was closed.
//   - ErrTwoClusters, if a restore changed the cluster ID.
func (h *hold) byToken(what string, by *client, call func() error) error {
	began := time.Now()
	err := call()
	h.mu.Lock()
	defer h.mu.Unlock()
	h.note("%s: %s in client %s returned %v", h.name, what, by.name, err)
	if took := time.Since(began); took > timeout+grace {
		h.broken("%s: %s took %v", h.name, what, took)
	}
	switch {
	case err == nil:
	case errors.Is(err, locker.ErrLost) && (!time.Now().Before(h.until) || h.removalLocked() != nil || h.restores > 0):
	case errors.Is(err, locker.ErrNoAnswer) && by.isDelayedLocked():
	case errors.Is(err, locker.ErrClosed) && by.closes:
	case errors.Is(err, failure.ErrTwoClusters) && h.newCluster:
	default:
		h.broken("%s of %s failed with an error that no fault explains: %v", what, h.name, err)
	}
	return err
}

// isDetachLocked reports whether a put moves a lock to a detached lease. It checks that the key was the
// same client's attached lock just before, so that it was never free. The caller must hold mu, as
// for the rest of this file.
func (h *history) isDetachLocked(kv *mvccpb.KeyValue) bool {
	if !keys.IsDetached(kv.Lease) {
		return false
	}
	before := keys.OrZero(h.keys[string(kv.Key)])
	if keys.IsDetached(before.Lease) || h.owners[before.Lease] != h.owners[kv.Lease] || string(before.Value) != string(kv.Value) {
		h.broken("client %s detached a lock that it did not hold, at revision %d", h.owners[kv.Lease], kv.ModRevision)
	}
	return true
}

// sharesTokenLocked reports whether a detached lock has the same token as one from before a restore. That
// is a documented consequence of restoring without bumping the revision, and lets the earlier
// holder release the lock.
func (h *history) sharesTokenLocked(kv *mvccpb.KeyValue) bool {
	return keys.IsDetached(kv.Lease) && slices.ContainsFunc(h.holds, func(held *hold) bool {
		return held.detached && held.Token == kv.ModRevision && held.version.restores < h.versionLocked(lock, kv.ModRevision).restores
	})
}

// checkUndoneLocked checks that a client releases the lock within [maxUndo] after Detach has failed. It
// is excused if it was closed or a backup was restored.
func (h *history) checkUndoneLocked() {
	kv := keys.OrZero(h.keys[lock])
	for _, u := range h.users {
		stayed := min(time.Since(u.detachFailed), time.Since(h.calm))
		if !u.detachFailed.IsZero() && strings.HasSuffix(string(kv.Value), u.name) && keys.IsDetached(kv.Lease) && stayed > maxUndo && !u.client.closes && h.restores == 0 {
			u.detachFailed = time.Time{}
			h.broken("the lock of %s is still detached %v after Detach failed", u.name, stayed)
		}
	}
}

// mayLeaveLocked reports whether a lease may outlive Close because it belongs to a detached lock. After a
// failed Detach, that is allowed only if the client's messages may have been delayed.
func (c *client) mayLeaveLocked(lease int64) bool {
	return keys.IsDetached(lease) && slices.ContainsFunc(c.users, func(u *user) bool {
		return u.client == c && u.detaches && (u.detachFailed.IsZero() || c.isDelayedLocked())
	})
}
