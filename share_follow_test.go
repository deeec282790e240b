package locker_test

import (
	"context"
	"maps"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// FollowShare shows who works on which partition, from the first one to the last.
func TestFollowShare(t *testing.T) {
	withCrew(t, func(t *testing.T, c *crew) {
		client := c.server.newClient(t)
		ctx, stop := context.WithCancel(t.Context())
		var states []map[int]string
		ended := start(func() error {
			return client.FollowShare(ctx, "orders", func(workers map[int]string) error {
				states = append(states, maps.Clone(workers))
				workers[0] = "changed by the caller"
				return nil
			})
		})
		require.Equal(t, []map[int]string{{}}, states)
		requireNow := func() {
			t.Helper()
			synctest.Wait()
			require.Equal(t, c.workers, states[len(states)-1])
			for i, state := range states[1:] {
				require.NotEqual(t, states[i], state)
			}
		}
		c.start("a", 6)
		c.await(6)
		requireNow()
		b := c.start("b", 6)
		c.await(6)
		requireNow()
		b.kill()
		c.await(6)
		requireNow()
		client.Lock("orders/7", "not a partition", nil)
		requireNow()
		stop()
		require.ErrorIs(t, <-ended, context.Canceled)
	})
}

func TestFollowShare_Errors(t *testing.T) {
	withCrew(t, func(t *testing.T, c *crew) {
		client := c.server.newClient(t)
		var calls int
		err := client.FollowShare(t.Context(), "orders", func(map[int]string) error { calls++; return errOwn })
		require.ErrorIs(t, err, errOwn)
		require.Equal(t, 1, calls)
		none := func(map[int]string) error { panic("it fails") }
		require.ErrorIs(t, client.FollowShare(t.Context(), "", none), locker.ErrInvalidName)
		require.Error(t, client.FollowShare(t.Context(), "orders", nil))
		require.NoError(t, client.Close())
		require.ErrorIs(t, client.FollowShare(t.Context(), "orders", none), locker.ErrClosed)
	})
}

// Holders names the readers/writer lock of each key, and what its holder does.
func TestHolders_RWLock(t *testing.T) {
	withCrew(t, func(t *testing.T, c *crew) {
		client := c.server.newClient(t)
		reader := client.ReadLock("books").Lock(t.Context(), "alice")
		client.WriteLock("maps").Lock(t.Context(), "bob")
		mustLock(t, client, "lock", "carol")
		held, err := client.Holders(t.Context(), "")
		require.NoError(t, err)
		var modes []string
		for _, h := range held {
			modes = append(modes, h.RWLock+" "+h.Mode+": "+h.Value)
		}
		slices.Sort(modes)
		require.Equal(t, []string{" : carol", "books read: alice", "maps write: write bob"}, modes)
		require.NoError(t, reader.Unlock())
	})
}

func TestFollowShare_ContextDuringAnOutage(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		server.Freeze()
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		began := time.Now()
		require.ErrorIs(t, c.FollowShare(ctx, "orders", func(map[int]string) error { return nil }), context.DeadlineExceeded)
		require.Equal(t, 100*time.Millisecond, time.Since(began))
	})
}

func TestFollowShare_Prefix(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient(locker.WithPrefix("team/"))
		require.True(t, c.Semaphore("orders", 1).Lock(t.Context(), "ours").Held())
		require.True(t, server.NewClient().Semaphore("orders", 1).Lock(t.Context(), "theirs").Held())
		require.ErrorIs(t, c.FollowShare(t.Context(), "orders", func(workers map[int]string) error {
			require.Equal(t, map[int]string{0: "ours"}, workers)
			return errOwn
		}), errOwn)
	})
}

// A change is already waiting when the callback fails. The callback is not called again.
func TestFollowShare_NoCallbackAfterAnError(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, slots := server.NewClient(), server.NewClient().Semaphore("orders", 100)
		for range 30 { // select chooses between the change and the canceled context at random
			calls := 0
			require.ErrorIs(t, c.FollowShare(t.Context(), "orders", func(map[int]string) error {
				calls++
				require.True(t, slots.Lock(t.Context(), "worker").Held())
				synctest.Wait()
				return errOwn
			}), errOwn)
			synctest.Wait()
			require.Equal(t, 1, calls)
		}
	})
}
