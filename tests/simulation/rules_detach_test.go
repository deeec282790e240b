package simulation

import (
	"context"
	"errors"
	"slices"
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

// checkMove checks the commit that attaches a lock to a detached lease. It must directly replace
// the version that Detach was called for, keep the value, and leave the queue alone.
func (s *simulation) checkMove(l *lockState, events []*mvccpb.Event) {
	v := l.now
	inQueue := func(e *mvccpb.Event) bool {
		id, queued := strings.CutPrefix(string(e.Kv.Key), l.name+queueInfix)
		return queued && s.unless(sharedCommit, e.Type == mvccpb.DELETE && s.owners[leaseOf(id)] == s.owners[v.lease])
	}
	s.detached[v.lease] = append(s.detached[v.lease], lockToken{l.name, v.revision})
	switch d := s.detachments[acquisition{l.name, v.value}]; {
	case d == nil:
		s.broken("%s was detached as %s, but Detach was not called for that value", l.name, v.value)
	case v.previous == nil:
		s.broken("client %s detached %s while it was free", d.client.name, l.name)
	case v.previous.revision != d.from.revision || v.previous.lease != d.from.lease:
		s.broken("client %s detached %s with token %d, but called Detach with token %d", d.client.name, l.name, v.previous.revision, d.from.revision)
	case slices.ContainsFunc(events, inQueue):
		s.broken("client %s changed the queue of %s while detaching it", d.client.name, l.name)
	case !d.failed.IsZero():
		s.outcomes["Detach: took effect after failing"]++
	}
}

// checkUndone checks that a client releases the lock soon after a failed Detach.
func (s *simulation) checkUndone(l *lockState) {
	if d := s.toUndo(l); d != nil && min(time.Since(d.failed), s.settledFor()) > grace+s.slack() {
		s.broken("%s is still held %v after Detach failed in client %s", l.name, time.Since(d.failed), d.client.name)
	}
}

// toUndo returns the failed Detach that left l detached, or nil if there is none or its client is
// no longer required to release the lock. That is the case after a restore, or if the client was
// closed while etcd was unreliable.
func (s *simulation) toUndo(l *lockState) *detachment {
	if !l.now.isDetached() {
		return nil
	}
	d := s.detachments[acquisition{l.name, l.now.value}]
	if d == nil || d.failed.IsZero() || !s.restoredAt.Before(d.began) || !d.client.closing.IsZero() && !d.client.closedCalmly {
		return nil
	}
	return d
}

// checkTokenCall checks the result of Extend or Release. The call may succeed only if the token
// belonged to a detached lock at some point during the call, and must not return ErrLost if the
// token was valid throughout. It returns that detached version, or nil.
func (u *user) checkTokenCall(c *call, method string, t lockToken, err error) (v *version) {
	u.note("client %s: %s of %s with token %d returned %v", u.client.name, method, t.name, t.token, err)
	kind := "stale"
	for _, other := range u.lock(t.name).versions {
		switch {
		case other.revision != t.token || !other.lasted(c.began):
		case other.isDetached():
			v, kind = other, "detached"
		case v == nil:
			kind = "attached"
		}
	}
	u.count(method+", "+kind+" token", err)
	switch {
	case err == nil && v == nil:
		u.broken("client %s: %s of %s succeeded with the %s token %d", u.client.name, method, t.name, kind, t.token)
	case !errors.Is(err, locker.ErrLost):
		u.checkError(c, method, t.name, err)
	case v != nil && !v.began.After(c.began) && v.ended.IsZero():
		u.broken("client %s: %s of %s failed although token %d was valid during the whole call: %v", u.client.name, method, t.name, t.token, err)
	}
	return v
}

// checkPromise checks that a detached lock has lasted as long as promised, unless it was released
// with its token or removed by an operator, a restore or a resumed etcd leader.
func (s *simulation) checkPromise(l *lockState, v *version) {
	if d := s.detachments[acquisition{l.name, v.value}]; d == nil || !d.succeeded {
		// A failed Detach releases the lock, even if someone got the token from Holder and extended
		// it.
		return
	}
	if !v.ended.IsZero() && v.ended.Before(v.until) && !v.excused && s.releases[lockToken{l.name, v.revision}] == 0 {
		s.broken("%s with token %d was lost %v earlier than promised", l.name, v.revision, v.until.Sub(v.ended))
	}
}

// The janitor deletes a leftover queue entry while its client detaches the same lock. If the client
// is busy, one group commit can carry both writes, and checkMove must accept that.
func TestCheckMove_Janitor(t *testing.T) {
	const latency = 5 * time.Millisecond
	shared := 0
	for after := time.Duration(0); after < 20*latency; after += latency / 20 {
		synctest.Test(t, func(t *testing.T) {
			s := &simulation{history: history{start: time.Now()}, rules: newRules(), habits: habits{ttl: 5 * time.Second, merges: true}}
			s.cluster = memetcd.New(memetcd.Config{Members: members, Committed: s.committed})
			s.net = simnet.New(s.cluster, 1)
			s.net.Granted = s.granted
			c := &client{name: "c", traits: traits{latency: latency}}
			require.True(t, s.connect(c))
			defer func() {
				c.Close()
				c.etcd.Close()
				time.Sleep(time.Second) // let the last messages arrive
				s.cluster.Close()
			}()

			ctx, cancel := context.WithTimeout(t.Context(), latency/2)
			defer cancel()
			require.Error(t, c.TryLock(ctx, "a", "unacknowledged").Err) // alerts the janitor
			time.Sleep(latency)
			r := c.Lock("a", "v", nil)
			require.Equal(t, locker.Success, r.Msg)
			held := s.lock("a").now
			s.detachments[acquisition{"a", "v"}] = &detachment{client: c, from: held}
			_, err := s.cluster.Leader().Put(t.Context(), &pb.PutRequest{Key: []byte(keys.Entry("a", held.lease)), Value: []byte("late"), Lease: held.lease})
			require.NoError(t, err)
			for range 2 {
				go func() {
					for _, err := c.Get("a"); err == nil; _, err = c.Get("a") {
					}
				}()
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
