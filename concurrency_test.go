package locker_test

// The tests in this file are adapted from those of etcd's Mutex and Election, in
// https://github.com/etcd-io/etcd/tree/main/tests/integration/clientv3/concurrency.

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/lockertest"
)

// Unlike a Mutex, a lock is not reentrant. A second call in the holder's client waits like any
// other, and then takes over with its own value and token.
func TestConcurrency_Relock(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		first := mustLock(t, c, "name", "first")
		values, _ := watch(server.NewClient(), "name", nil)
		require.Equal(t, "first", <-values)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		err := c.LockWait(ctx, "name", "second", nil).Err
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Equal(t, "first", requireDenied(t, err))

		turn := startLock(t.Context(), c, "name", "second")
		require.NoError(t, first.Unlock())
		require.Greater(t, must(t, <-turn).Token, first.Token)
		require.Equal(t, "second", <-values, "the lock was never free")
	})
}

// If the first waiter loses its lease, the second still waits for the holder. The first doesn't
// fail, as it would with a Mutex, but goes to the back of the queue.
func TestConcurrency_WaiterLosesItsLease(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		held := mustLock(t, c, "name", "holder")
		first := startLock(t.Context(), server.NewClient(), "name", "first")
		second := startLock(t.Context(), server.NewClient(), "name", "second")

		holders, err := c.Holders(t.Context(), "name")
		require.NoError(t, err)
		_, err = server.Etcd().Revoke(t.Context(), clientv3.LeaseID(holders[0].Waiters[0].Lease))
		require.NoError(t, err)
		time.Sleep(lockertest.TTL)
		require.Empty(t, first)
		require.Empty(t, second)

		require.NoError(t, held.Unlock())
		synctest.Wait()
		require.Empty(t, first)
		require.NoError(t, must(t, <-second).Unlock())
		must(t, <-first)
	})
}

// Keys that share a prefix with a lock's name neither block the lock nor reach its watchers.
func TestConcurrency_NeighboringKeys(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		etcd := server.Etcd()
		putNeighbors := func() {
			for _, key := range []string{"nam", "namex", "name/x"} {
				_, err := etcd.Put(t.Context(), key, "foreign")
				require.NoError(t, err)
			}
			synctest.Wait()
		}

		putNeighbors()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		held := must(t, server.NewClient().LockWait(ctx, "name", "holder", nil))
		values, _ := watch(server.NewClient(), "name", nil)
		require.Equal(t, "holder", <-values)

		putNeighbors()
		select {
		case value := <-values:
			t.Fatalf("Watch reported %q", value)
		default:
		}

		require.NoError(t, held.Unlock())
		require.Equal(t, "", <-values)
	})
}
