package locker_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A holder releases the lock after a second. A wait that times out in any of the round trips after
// that has spent its time on the holder, so it must not blame etcd.
func TestLockDenied_AfterARelease(t *testing.T) {
	for _, pair := range conflicts {
		hold, wait := acquirers[pair[0]], acquirers[pair[1]]
		for _, history := range []string{"another client releases to this one", "this client releases to another"} {
			t.Run(fmt.Sprintf("%s behind %s, %s", pair[1], pair[0], history), func(t *testing.T) {
				t.Parallel()
				for late := roundTrip / 4; late < 6*roundTrip; late += roundTrip / 2 {
					synctest.Test(t, func(t *testing.T) {
						server := lockertest.NewServer(t)
						c, other := newDistantClient(t, server), newDistantClient(t, server)
						var held locker.Report
						if history == "another client releases to this one" {
							held = must(t, hold(t.Context(), other))
						} else {
							held = must(t, hold(t.Context(), c))
							go acquirers[strings.Replace(pair[1], "reader", "writer", 1)](t.Context(), other)
							time.Sleep(time.Second)
						}
						time.AfterFunc(time.Second, func() { held.Unlock() })
						if r := wait(t.Context(), c.WaitAtMost(time.Second+late)); r.Err != nil {
							requireDenied(t, r.Err)
						}
						time.Sleep(time.Second) // for the releases in flight
					})
				}
			})
		}
	}
}

// The call runs out of time for its second lock because it had to wait for the first, or has just
// found the second one held.
func TestLockDenied_DoAll(t *testing.T) {
	for _, held := range []string{"a", "b"} {
		for limit := 2*roundTrip + roundTrip/4; limit < 12*roundTrip; limit += roundTrip / 2 {
			synctest.Test(t, func(t *testing.T) {
				server := lockertest.NewServer(t)
				c, r := newDistantClient(t, server), mustLock(t, server.NewClient(), held, "v")
				time.AfterFunc(6*roundTrip, func() { r.Unlock() })
				if err := c.WaitAtMost(limit).DoAll(t.Context(), []string{"a", "b"}, "v", func(context.Context, []int64) error { return nil }); err != nil {
					requireDenied(t, err)
					require.ErrorIs(t, err, context.DeadlineExceeded)
					require.ErrorContains(t, err, fmt.Sprintf("lock %q", held))
				}
				time.Sleep(time.Second)
			})
		}
	}
}

// A semaphore has free slots, but a wait times out before it has joined the queue.
func TestLockDenied_FreeSlots(t *testing.T) {
	t.Run("it lets an earlier waiter go first", func(t *testing.T) {
		simulate(t, func(t *testing.T, server *lockertest.Server) {
			must(t, server.NewClient().Semaphore("a", 1).Lock(t.Context(), "v"))
			go server.NewClient().Semaphore("a", 1).LockWait(t.Context(), "v")
			time.Sleep(time.Second)
			requireDenied(t, newDistantClient(t, server).WaitAtMost(4*roundTrip).Semaphore("a", 2).LockWait(t.Context(), "v").Err)
			time.Sleep(time.Second)
		})
	})
	t.Run("another client gets each slot first", func(t *testing.T) {
		simulate(t, func(t *testing.T, server *lockertest.Server) {
			etcd := server.Etcd()
			lease, err := etcd.Grant(t.Context(), 60)
			require.NoError(t, err)
			c := newHookedClient(t, server, func(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
				if put := txn.Success[0].GetRequestPut(); put != nil {
					etcd.Put(ctx, string(put.Key), "faster", clientv3.WithLease(lease.ID))
				}
				time.Sleep(roundTrip)
				return send()
			})
			requireDenied(t, c.WaitAtMost(10*roundTrip+1).Semaphore("a", 8).LockWait(t.Context(), "v").Err)
			time.Sleep(time.Second)
		})
	})
}

// etcd hangs just after this client has released the lock. The waiter has met a holder, but etcd is
// the reason that it times out.
func TestLockDenied_NotIfEtcdHangsAfterARelease(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := newDistantClient(t, server)
		held := mustLock(t, c, "a", "v")
		go server.NewClient().LockWait(t.Context(), "a", "v", nil)
		time.AfterFunc(time.Second, func() { held.Unlock(); server.Freeze() })
		err := c.WaitAtMost(2*time.Second).LockWait(t.Context(), "a", "v", nil).Err
		require.ErrorIs(t, err, locker.ErrNoAnswer)
		require.False(t, errors.As(err, new(locker.LockDenied)))
		server.Thaw()
	})
}

// A call that begins after a holder has gone knows nothing of that holder.
func TestLockDenied_NotForAnEarlierHolder(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := newDistantClient(t, server)
		held := mustLock(t, c, "a", "v")
		go server.NewClient().LockWait(t.Context(), "a", "v", nil)
		go c.LockWait(t.Context(), "a", "v", nil)
		time.Sleep(time.Second)
		require.NoError(t, held.Unlock())
		time.Sleep(roundTrip / 4)
		require.ErrorContains(t, c.WaitAtMost(roundTrip/4).LockWait(t.Context(), "a", "v", nil).Err, "before etcd responded")
		time.Sleep(time.Second)
	})
}

// A canceled wait returns without another request, and names the holder that it knows.
func TestLockDenied_Canceled(t *testing.T) {
	for _, pair := range conflicts {
		for _, ahead := range []int{0, 1} {
			t.Run(fmt.Sprintf("%s behind %s and %d waiters", pair[1], pair[0], ahead), func(t *testing.T) {
				simulate(t, func(t *testing.T, server *lockertest.Server) {
					must(t, acquirers[pair[0]](t.Context(), server.NewClient()))
					for range ahead {
						go acquirers[pair[1]](t.Context(), server.NewClient())
						time.Sleep(time.Second)
					}
					ctx, cancel := context.WithCancel(t.Context())
					c := server.NewClient()
					ended := start(func() error { return acquirers[pair[1]](ctx, c).Err })
					time.Sleep(time.Second)
					server.Freeze()
					defer server.Thaw()
					began := time.Now()
					cancel()
					holder := requireDenied(t, <-ended)
					require.Zero(t, time.Since(began))
					if pair[0] != "slot" {
						require.Equal(t, "v", holder)
					}
				})
			})
		}
	}
}
