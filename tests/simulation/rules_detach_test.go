package simulation

import (
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// checkMove checks that a lock stays held throughout Detach, that its value is unchanged, and that
// waiters keep their queue positions. events is the commit that moved l to a detached lease.
func (s *simulation) checkMove(l *lockState, events []*mvccpb.Event) {
	v := l.current
	switch d := s.detachments[acquisition{l.name, v.value}]; {
	case d == nil:
		s.broken("%s was detached as %s, but Detach was not called for that value", l.name, v.value)
	case v.previous == nil:
		s.broken("client %s detached %s while it was free", d.client.name, l.name)
	case v.previous.revision != d.from.revision || v.previous.lease != d.from.lease:
		s.broken("client %s detached %s with token %d, but called Detach with token %d",
			d.client.name, l.name, v.previous.revision, d.from.revision)
	case s.disturbsQueue(l, events):
		s.broken("client %s changed the queue of %s while detaching it", d.client.name, l.name)
	case !d.failed.IsZero():
		s.outcomes["Detach: took effect after failing"]++
	}
}

// disturbsQueue reports whether a commit changes l's queue in a way that no exemption covers.
func (s *simulation) disturbsQueue(l *lockState, events []*mvccpb.Event) bool {
	for _, e := range events {
		leaseID, isEntry := strings.CutPrefix(string(e.Kv.Key), l.name+queueInfix)
		if !isEntry {
			continue
		}

		deletesOwnEntry := e.Type == mvccpb.DELETE && s.owners[leaseOf(leaseID)] == s.ownerOf(l.current)
		if s.exempt(sharedCommit, deletesOwnEntry) {
			continue
		}
		return true
	}
	return false
}

// checkNotHeldAfterDetach checks that the Report no longer holds the lock after Detach, even if
// Detach has failed. It locks u.mu.
func (u *user) checkNotHeldAfterDetach(h *hold, r locker.Report, err error) {
	if r.Held() {
		u.fail("client %s still holds %s after Detach returned %v", u.client.name, h.lock.name, err)
	}
}

// checkDetachedReport checks that Detach succeeds only for a held lock, and that Cause then returns
// ErrReleased and Unlock returns ErrNotHeld. It locks u.mu.
func (u *user) checkDetachedReport(h *hold, r locker.Report, wasHeld bool) {
	cause := r.Cause()
	unlockErr := r.Unlock()
	if !wasHeld || !errors.Is(cause, locker.ErrReleased) || !errors.Is(unlockErr, locker.ErrNotHeld) {
		u.fail("client %s detached %s (held: %t); Cause returned %v, and Unlock returned %v",
			u.client.name, h.lock.name, wasHeld, cause, unlockErr)
	}
}

// checkDetachedToken checks that Detach returns the detached lock's fencing token, which is higher
// than the old one. It returns the detached version, or nil if the rule is violated.
func (u *user) checkDetachedToken(h *hold, token int64) *version {
	v := h.lock.version(h.value, token)
	if !v.isDetached() || token <= h.revision {
		u.broken("client %s: Detach of %s with token %d returned token %d, but etcd had no such detached lock",
			u.client.name, h.lock.name, h.revision, token)
		return nil
	}
	return v
}

// checkDetachInventsNoLoss checks that Detach returns ErrLost only if the lock was lost, or a
// backup has been restored since it was acquired. Until the simulation has settled, Detach may also
// do so with the key unchanged.
func (u *user) checkDetachInventsNoLoss(h *hold, wasHeld bool, err error) {
	if !wasHeld || u.restoredSince(h.began) {
		return
	}

	stillDetached := h.next.isDetached() && h.next.exists()
	switch {
	case stillDetached:
		u.broken("client %s: Detach of %s did not recognize its own effect: %v", u.client.name, h.lock.name, err)
	case h.exists() && u.settled(): // in the storm, the new lease may expire before it is used
		u.broken("client %s: Detach of %s failed although the key is unchanged: %v", u.client.name, h.lock.name, err)
	}
}

// checkUndone checks that after a failed Detach, the client releases the lock in the background,
// even if etcd did detach it. It applies once the simulation has settled.
func (s *simulation) checkUndone(l *lockState) {
	d := s.toUndo(l)
	if d == nil {
		return
	}

	pending := min(time.Since(d.failed), s.settledFor())
	if pending > grace+s.slack() {
		s.broken("%s is still held %v after Detach failed in client %s", l.name, time.Since(d.failed), d.client.name)
	}
}

// toUndo returns the failed Detach that left l detached, or nil if there is none or its client is
// no longer required to release the lock.
func (s *simulation) toUndo(l *lockState) *detachment {
	if !l.current.isDetached() {
		return nil
	}
	d := s.detachments[acquisition{l.name, l.current.value}]
	if d == nil || d.failed.IsZero() {
		return nil
	}

	closedWhileUnreliable := !d.client.open() && !d.client.closedCalmly
	if closedWhileUnreliable || s.restoredSince(d.began) {
		return nil
	}
	return d
}

// checkTokenCall checks that Extend and Release succeed only with the token of a detached lock, and
// return ErrLost only if the token was not valid during the whole call. It returns the detached
// version that had the token during the call, or nil.
func (u *user) checkTokenCall(c *call, t lockToken, err error) *version {
	u.note("client %s: %s of %s with token %d returned %v", u.client.name, c.method, t.name, t.token, err)
	kind, v := u.classifyToken(t, c.began)
	u.count(c.method+", "+kind+" token", err)

	validThroughout := v != nil && !v.began.After(c.began) && v.exists()
	switch {
	case err == nil && v == nil:
		u.broken("client %s: %s of %s succeeded with the %s token %d", u.client.name, c.method, t.name, kind, t.token)
	case !errors.Is(err, locker.ErrLost):
		u.checkError(c, t.name, err)
	case validThroughout:
		u.broken("client %s: %s of %s failed although token %d was valid during the whole call: %v",
			u.client.name, c.method, t.name, t.token, err)
	}
	return v
}

// checkExtension checks that Extend restarts the TTL, and so promises at least the shortest one. It
// locks u.mu.
func (u *user) checkExtension(t lockToken, promised time.Duration) {
	// This is etcd's minimum TTL of 2 s, minus the client's safety margin.
	const minPromise = 1800 * time.Millisecond

	if promised < minPromise {
		u.fail("client %s: Extend of %s promised only %v", u.client.name, t.name, promised)
	}
}

// checkReleased checks that the detached version v is gone when Release returns nil.
func (u *user) checkReleased(t lockToken, v *version) {
	if v.exists() {
		u.broken("client %s released %s, but token %d still holds it", u.client.name, t.name, t.token)
	}
}

// checkPromise checks that a detached lock stays held for as long as Detach or Extend promised,
// unless it is released with its token or removed by an operator, a restore or a resumed etcd
// leader.
func (s *simulation) checkPromise(l *lockState, v *version) {
	if v.lasted(v.until) {
		return
	}

	// A failed Detach releases the lock, even if someone got the token from Holder and extended it.
	d := s.detachments[acquisition{l.name, v.value}]
	mayBeUndone := d == nil || !d.succeeded
	mayBeReleased := s.releases[lockToken{l.name, v.revision}] != 0
	if mayBeUndone || mayBeReleased || v.excused {
		return
	}
	s.broken("%s with token %d was lost %v earlier than promised", l.name, v.revision, v.until.Sub(v.ended))
}

// checkLeaseExpiry checks that a call promises a detached lock for no longer than etcd will keep
// its lease. A later Extend or Release would usually hide a false promise from checkPromise.
func (s *simulation) checkLeaseExpiry(l *lockState, v *version, began, promised, expiry time.Time) {
	if !v.exists() || s.restoredSince(began) {
		return
	}

	if expiry.Before(promised) {
		s.broken("the lease of %s with token %d expires %v earlier than promised",
			l.name, v.revision, promised.Sub(expiry))
	}
}

// The janitor deletes a leftover queue entry while its client detaches the same lock. If the client
// is busy, one group commit can carry both writes, and checkMove must accept that.
func TestCheckMove_Janitor(t *testing.T) {
	const latency = 5 * time.Millisecond
	shared := 0
	for after := time.Duration(0); after < 20*latency; after += latency / 20 {
		synctest.Test(t, func(t *testing.T) {
			s := newScripted(habits{ttl: 5 * time.Second, timeout: shortTimeout, merges: true})
			s.cluster = memetcd.New(memetcd.Config{Members: members, Committed: s.committed})
			s.net = simnet.New(s.cluster, 1)
			s.net.Granted = s.granted
			c := &client{name: "c", latency: latency}
			require.True(t, s.connect(c))
			defer func() {
				c.Close()
				c.etcd.Close()
				time.Sleep(time.Second) // let the last messages arrive
				s.cluster.Close()
			}()

			// A request with an unknown outcome alerts the janitor.
			ctx, cancel := context.WithTimeout(t.Context(), latency/2)
			defer cancel()
			abandoned := c.TryLock(ctx, "a", "unacknowledged")
			require.ErrorIs(t, abandoned.Err, context.DeadlineExceeded)
			time.Sleep(latency)

			r := c.Lock("a", "v", nil)
			require.Equal(t, locker.Success, r.Msg)
			held := s.lock("a").current
			s.detachments[acquisition{"a", "v"}] = &detachment{client: c, from: held}

			leftover := &pb.PutRequest{
				Key:   []byte(keys.Entry("a", held.lease)),
				Value: []byte("late"),
				Lease: held.lease,
			}
			_, err := s.cluster.Leader().Put(t.Context(), leftover)
			require.NoError(t, err)

			keepBusy := func() {
				var err error
				for err == nil {
					_, err = c.Get("a")
				}
			}
			for range 2 {
				go keepBusy()
			}

			time.Sleep(after)
			_, err = r.Detach(t.Context(), time.Minute)
			require.NoError(t, err)

			s.mu.Lock()
			defer s.mu.Unlock()
			require.Empty(t, s.violations)
			shared += s.exempted[sharedCommit]
		})
	}
	require.NotZero(t, shared, "the two writes never shared a commit")
}
