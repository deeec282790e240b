package simulation

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// detachTTLs are the TTLs of detached locks. Some need rounding, and the last two outlast the
// simulation, so expiry can't hide a missing release.
var detachTTLs = []time.Duration{300 * time.Millisecond, 2 * time.Second, 2400 * time.Millisecond, 4 * time.Second, time.Hour, 365 * 24 * time.Hour}

// An acquisition identifies a call that acquired a lock, because each call uses a unique value.
type acquisition struct{ name, value string }

// A lockToken is a lock name and a fencing token, as passed to Extend and Release.
type lockToken struct {
	name  string
	token int64
}

// A tokenCall records that a client has called Extend or Release.
type tokenCall struct {
	client, method string
	lockToken
}

// A detachment records a call to Detach.
type detachment struct {
	client    *client
	from      *version // the attached lock
	began     time.Time
	failed    time.Time // when Detach returned an error; zero otherwise
	succeeded bool
}

// isDetached reports whether v, which may be nil, is a detached lock.
func (v *version) isDetached() bool { return v != nil && keys.IsDetached(v.lease) }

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

// count records the outcome of a call, so that a run shows which paths it has covered.
func (s *simulation) count(method string, err error) {
	outcome := "another error"
	switch {
	case err == nil:
		outcome = "ok"
	case errors.Is(err, locker.ErrLost):
		outcome = "ErrLost"
	case errors.Is(err, locker.ErrClosed):
		outcome = "ErrClosed"
	case errors.Is(err, locker.ErrNoAnswer):
		outcome = "ErrNoAnswer"
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		outcome = "canceled"
	}
	s.outcomes[method+": "+outcome]++
}

// checkError checks that a call failed only because it was canceled or its client was closed. It
// applies once the simulation has settled.
func (u *user) checkError(c *call, method, name string, err error) {
	canceled := c.canceled && (errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded))
	closed := !u.client.closing.IsZero() && errors.Is(err, locker.ErrClosed)
	if err != nil && !canceled && !closed && u.inexcusable(err) {
		u.broken("client %s: %s of %s failed although etcd is responding: %v", u.client.name, method, name, err)
	}
}

// holder calls Holder and checks that it returns a state that the key had during the call. The
// token is 0 if the lock was free or the call failed. It locks u.mu.
func (u *user) holder(name string) (token int64) {
	c := u.beginCall(context.Background(), "Holder")
	h, err := u.client.Holder(c.ctx, name)
	c.end()
	u.mu.Lock()
	defer u.mu.Unlock()
	l := u.lock(name)
	if errors.As(err, new(locker.LockNotFound)) {
		u.outcomes["Holder: free"]++
		if !l.hadValue(c.began, "") {
			u.broken("client %s: Holder reported that %s is free, but it was held during the whole call", u.client.name, name)
		}
		return 0
	}
	u.count("Holder", err)
	u.checkError(c, "Holder", name, err)
	matches := func(v *version) bool {
		return v.value == h.Value && v.revision == h.Token && v.lease == h.Lease && v.lasted(c.began)
	}
	if err == nil && (h.Name != name || !slices.ContainsFunc(l.versions, matches)) {
		u.broken("client %s: Holder returned %+v, a state that %s did not have during the call", u.client.name, h, name)
	}
	return h.Token
}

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

// promise records that a call has promised a detached lock until the given time. It also checks the
// lease's expiry in etcd, because a later Extend or Release would usually hide a false promise. It
// locks s.mu.
func (s *simulation) promise(l *lockState, v *version, began, until time.Time) {
	expiry, exists := s.cluster.LeaseExpiry(v.lease)
	s.mu.Lock()
	defer s.mu.Unlock()
	if exists && v.ended.IsZero() && s.restoredAt.Before(began) && expiry.Before(until) {
		s.broken("the lease of %s with token %d expires %v earlier than promised", l.name, v.revision, until.Sub(expiry))
	}
	if until.After(v.until) {
		v.until = until
	}
	s.checkPromise(l, v)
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

// checkHandoff checks that a detached lock is handed off only to the first waiter. An external
// write is excused.
func (s *simulation) checkHandoff(l *lockState) {
	v := l.now
	if v.previous.excused {
		return
	}
	s.outcomes["Release: handed to a waiter"]++
	left := l.left[v.lease]
	if left.removed != v.revision {
		s.broken("the detached lock %s went to client %s, which was not waiting", l.name, s.owners[v.lease])
	}
	for lease, entered := range l.queue {
		if entered < left.entered && s.unless(restoredQueue, time.Since(s.restoredAt) < timeout) {
			s.broken("the detached lock %s went to client %s ahead of client %s", l.name, s.owners[v.lease], s.owners[lease])
		}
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

// checkUndone checks that a client releases the lock soon after a failed Detach.
func (s *simulation) checkUndone(l *lockState) {
	if d := s.toUndo(l); d != nil && min(time.Since(d.failed), s.settledFor()) > grace+s.slack() {
		s.broken("%s is still held %v after Detach failed in client %s", l.name, time.Since(d.failed), d.client.name)
	}
}

// called reports whether a client has called Extend or Release with the token of the detached lock
// that uses this lease.
func (s *simulation) called(client, method string, lease int64) bool {
	return slices.ContainsFunc(s.detached[lease], func(t lockToken) bool { return s.tokenCalls[tokenCall{client, method, t}] })
}

// checkLeaseRequests returns interceptors that check every keepalive and revocation that c sends.
// These requests have no condition, so one with the wrong lease is unsafe whenever it arrives.
func (s *simulation) checkLeaseRequests(c *client) []grpc.DialOption {
	check := func(request any) {
		s.mu.Lock()
		defer s.mu.Unlock()
		switch r := request.(type) {
		case *pb.LeaseKeepAliveRequest:
			own := s.owners[r.ID] == c.name && !keys.IsDetached(r.ID)
			if s.owners[r.ID] != "" && !own && !s.called(c.name, "Extend", r.ID) {
				s.broken("client %s renewed a lease of client %s without calling Extend with its token", c.name, s.owners[r.ID])
			}
		case *pb.LeaseRevokeRequest:
			if s.owners[r.ID] != "" && s.owners[r.ID] != c.name && !s.called(c.name, "Release", r.ID) {
				s.broken("client %s revoked a lease of client %s without calling Release with its token", c.name, s.owners[r.ID])
			}
		}
	}
	unary := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		check(req)
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	stream := func(ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string, open grpc.Streamer, opts ...grpc.CallOption) (grpc.ClientStream, error) {
		st, err := open(ctx, desc, cc, method, opts...)
		if err != nil {
			return nil, err
		}
		return checkedStream{st, check}, nil
	}
	return []grpc.DialOption{grpc.WithChainUnaryInterceptor(unary), grpc.WithChainStreamInterceptor(stream)}
}

// A checkedStream passes each request to check before sending it.
type checkedStream struct {
	grpc.ClientStream
	check func(request any)
}

func (s checkedStream) SendMsg(request any) error {
	s.check(request)
	return s.ClientStream.SendMsg(request)
}

// deleteInCalm deletes a lock, unless that would hide a client's failure to undo a Detach.
func (o *operator) deleteInCalm(name string) {
	o.mu.Lock()
	undoing := o.toUndo(o.lock(name)) != nil
	o.mu.Unlock()
	if !undoing {
		o.delete(name)
	}
}

// revokeDetached revokes the detached leases that remain at the end of a simulation. Unlike other
// leases, they may outlive their clients.
func (o *operator) revokeDetached() {
	o.mu.Lock()
	for _, l := range o.locks {
		o.checkUndone(l)
	}
	leases := slices.Sorted(maps.Keys(o.owners))
	o.mu.Unlock()
	for _, lease := range leases {
		if _, exists := o.cluster.LeaseExpiry(lease); !exists || !keys.IsDetached(lease) {
			continue
		}
		o.mu.Lock()
		if len(o.detached[lease]) == 0 {
			o.outcomes["Detach: left a lease that never had a key"]++
		}
		o.mu.Unlock()
		o.request("revokes a detached lease", func(ctx context.Context, m *memetcd.Member) {
			m.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: lease})
		})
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
