package protocol

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// mustDetach acquires a free lock and detaches it for an hour.
func (c *client) mustDetach(name string) (token int64) {
	c.t.Helper()
	h := c.mustLock(name)
	token, err := c.Detach(c.t.Context(), h, time.Hour)
	require.NoError(c.t, err)
	return token
}

// startDetach detaches a lock for an hour in the background, and returns a channel for the error.
func (c *client) startDetach(ctx context.Context, h *holds.Hold) <-chan error {
	return inBackground(func() error {
		_, err := c.Detach(ctx, h, time.Hour)
		return err
	})
}

func TestDetach_Requests(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a, b := etcd.newClient("a"), etcd.newClient("b")
		sent := func() (types []string) {
			for _, req := range a.takeSent() {
				types = append(types, fmt.Sprintf("%T", req)[len("*etcdserverpb."):])
			}
			return types
		}
		sent()

		token := a.mustDetach("lock")
		require.Equal(t, []string{"TxnRequest", "LeaseGrantRequest", "TxnRequest"}, sent())

		_, err := a.Extend(t.Context(), "lock", token)
		require.NoError(t, err)
		require.Equal(t, []string{"TxnRequest", "LeaseKeepAliveRequest", "TxnRequest"}, sent())

		require.NoError(t, a.Release(t.Context(), "lock", token))
		require.Equal(t, []string{"TxnRequest", "LeaseRevokeRequest"}, sent())
		require.Equal(t, []string{"put lock=a", "put lock=a", "delete lock"}, etcd.takeCommits())

		token = a.mustDetach("other")
		b.startWait("other")
		time.Sleep(soon)
		etcd.takeCommits()

		require.NoError(t, a.Release(t.Context(), "other", token))
		require.Equal(t, []string{"delete other queue, put other=b"}, etcd.takeCommits())
		require.Empty(t, etcd.detachedLeases())
	})
}

// detachedLeases returns the leases that etcd has for detached locks.
func (s *server) detachedLeases() (ids []int64) {
	resp, err := s.Leader().LeaseLeases(s.t.Context(), &pb.LeaseLeasesRequest{})
	require.NoError(s.t, err)

	for _, l := range resp.Leases {
		if keys.IsDetached(l.ID) {
			ids = append(ids, l.ID)
		}
	}
	return ids
}

// If the response is lost, the next attempt recognizes the effect of the first one.
func TestDetach_LostResponse(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		h := a.mustLock("lock")
		attempts := []*heldRequest{a.hold(puts("lock")), a.hold(puts("lock"))}
		go func() {
			attempts[0].deliver()
			attempts[1].pass()
		}()

		token, err := a.Detach(t.Context(), h, time.Hour)
		require.NoError(t, err)
		require.Equal(t, etcd.get("lock").ModRevision, token)
	})
}

// A failed Detach leaves nothing behind, however it fails and whenever etcd applies its
// transaction.
func TestDetach_FailureIsUndone(t *testing.T) {
	for _, failure := range []string{"timeout", "cancel", "close"} {
		for _, applied := range []string{"before", "afterward"} {
			t.Run(failure+", applied "+applied, func(t *testing.T) {
				run(t, func(t *testing.T, etcd *server) {
					a, b := etcd.newClient("a"), etcd.newClient("b")
					h := a.mustLock("lock")
					attempts := a.holdAll(puts("lock"))
					ctx, cancel := context.WithCancel(t.Context())
					defer cancel()

					result := a.startDetach(ctx, h)
					<-attempts[0].arrived
					require.False(t, h.Held(), "the key may already have a shorter TTL")
					if applied == "before" {
						attempts[0].deliver()
					}

					switch failure {
					case "timeout":
						require.ErrorIs(t, <-result, errNoAnswer)
						time.Sleep(2 * soon)
					case "cancel":
						cancel()
						require.ErrorIs(t, <-result, context.Canceled)
						time.Sleep(2 * soon)
					case "close":
						require.NoError(t, a.Close())
						require.ErrorIs(t, <-result, holds.ErrClosed)
					}

					attempts[0].deliver()
					require.Nil(t, etcd.get("lock"))
					require.Empty(t, etcd.detachedLeases())
					b.mustLock("lock")
				})
			})
		}
	}
}

// The client keeps trying to undo a Detach through an outage that outlasts its own lease.
func TestDetach_UndoneAfterLongOutage(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		h := a.mustLock("lock")
		attempts := a.holdAll(puts("lock"))
		result := a.startDetach(t.Context(), h)
		attempts[0].deliver()

		a.link.Freeze(3 * ttl)
		require.ErrorIs(t, <-result, errNoAnswer)
		require.NotNil(t, etcd.get("lock"))

		time.Sleep(3*ttl + timeout)
		require.Nil(t, etcd.get("lock"))
	})
}

// etcd has moved the key, but Detach fails, and so does the first revocation of the new lease.
func TestDetach_UndoIsRetried(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		h := a.mustLock("lock")
		attempts := a.holdAll(puts("lock"))
		result := a.startDetach(t.Context(), h)
		attempts[0].deliver()

		a.rejectRevocations.Store(true)
		require.ErrorIs(t, <-result, errNoAnswer)
		time.Sleep(3 * timeout)
		require.NotNil(t, etcd.get("lock"))

		a.rejectRevocations.Store(false)
		time.Sleep(timeout)
		require.Nil(t, etcd.get("lock"))
	})
}

// A handoff that etcd receives late must not affect the next holder, and one whose response is lost
// counts as a success.
func TestRelease_LateHandoff(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a, b := etcd.newClient("a"), etcd.newClient("b")
		token := a.mustDetach("lock")
		first := b.startWait("lock")
		time.Sleep(soon)

		attempts := []*heldRequest{a.hold(puts("lock")), a.hold(puts("lock"))}
		result := inBackground(func() error { return a.Release(t.Context(), "lock", token) })
		attempts[0].deliver()
		attempts[1].pass()
		require.NoError(t, <-result)

		next, err := b.Detach(t.Context(), first.mustHave(), time.Hour)
		require.NoError(t, err)
		b.startWait("lock")
		time.Sleep(soon)

		attempts[0].deliver()
		require.Equal(t, next, etcd.get("lock").ModRevision)
	})
}

// The queue or the key changes between Release's read and its handoff.
func TestRelease_HandoffFails(t *testing.T) {
	for what, test := range map[string]struct {
		change func(etcd *server, w *waiter)
		err    error
		value  string // of the lock afterward
	}{
		"the waiter leaves":          {func(_ *server, w *waiter) { w.giveUp() }, nil, ""},
		"an operator takes the lock": {func(etcd *server, _ *waiter) { etcd.put("lock", "operator") }, holds.ErrLost, "operator"},
	} {
		t.Run(what, func(t *testing.T) {
			run(t, func(t *testing.T, etcd *server) {
				// The first client is slow enough not to resend.
				a := etcd.newClientAt("a", soon)
				b := etcd.newClient("b")
				token := a.mustDetach("lock")
				w := b.startWait("lock")
				time.Sleep(soon)

				handoff := a.hold(puts("lock"))
				result := inBackground(func() error { return a.Release(t.Context(), "lock", token) })
				<-handoff.arrived
				test.change(etcd, w)
				handoff.pass()

				require.ErrorIs(t, <-result, test.err)
				require.Equal(t, test.value, string(etcd.get("lock").GetValue()))
			})
		})
	}
}

// The lock expires after Extend or Release has read it.
func TestByToken_ExpiresMeanwhile(t *testing.T) {
	for _, call := range []string{"Extend", "Release"} {
		t.Run(call, func(t *testing.T) {
			run(t, func(t *testing.T, etcd *server) {
				a := etcd.newClientAt("a", soon)
				token := a.mustDetach("lock")

				result := inBackground(func() (err error) {
					if call == "Release" {
						return a.Release(t.Context(), "lock", token)
					}
					_, err = a.Extend(t.Context(), "lock", token)
					return err
				})

				time.Sleep(soon * 3 / 2) // the response to the read is in flight
				etcd.revoke(etcd.get("lock").Lease)
				require.ErrorIs(t, <-result, holds.ErrLost)
			})
		})
	}
}

// Extend measures the new TTL from the start of the call, because it can't tell when etcd restarted
// the TTL.
func TestExtend_CountsFromTheCall(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClientAt("a", soon)
		token := a.mustDetach("lock")
		began := time.Now()

		until, err := a.Extend(t.Context(), "lock", token)
		require.NoError(t, err)
		require.Equal(t, 54*time.Minute, until.Sub(began)) // 90% of the hour
	})
}

// A duplicate of the grant that was stuck on a paused member recreates the lease after it has
// expired. The keepalive then succeeds, although the key is gone.
func TestExtend_LeaseIsGrantedAgain(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClientAt("a", soon)
		token := a.mustDetach("lock")
		lease := etcd.get("lock").Lease

		result := inBackground(func() error {
			_, err := a.Extend(t.Context(), "lock", token)
			return err
		})
		time.Sleep(3 * soon / 2) // etcd has responded to the read, and has yet to get the keepalive
		etcd.revoke(lease)
		_, err := etcd.Leader().LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: lease, TTL: 3600})
		require.NoError(t, err)

		require.ErrorIs(t, <-result, holds.ErrLost)
	})
}

// If the caller gives up during the grant, the revocation must not overtake that grant.
func TestDetach_CanceledDuringGrant(t *testing.T) {
	run(t, func(t *testing.T, etcd *server) {
		a := etcd.newClient("a")
		for i := range 20 { // each message has its own latency
			h := a.mustLock(fmt.Sprint("lock ", i))
			ctx, cancel := context.WithTimeout(t.Context(), time.Microsecond)
			defer cancel()

			etcd.net.SetFaults(simnet.Faults{Late: 2}, time.Now().Add(soon))
			_, err := a.Detach(ctx, h, time.Hour)
			require.ErrorIs(t, err, context.DeadlineExceeded)

			time.Sleep(timeout)
			require.Nil(t, etcd.get(h.Name))
			require.Empty(t, etcd.detachedLeases())
		}
	})
}
