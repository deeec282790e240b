package locker_test

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

func TestGet(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		a, b := server.NewClient(), server.NewClient()
		free := func() {
			_, err := b.Get("name")
			require.ErrorAs(t, err, new(locker.LockNotFound))
			require.ErrorContains(t, err, "name")
			r := b.Inspect("name")
			require.NoError(t, r.Err)
			require.Equal(t, locker.Success, r.Msg)
		}
		free()

		held := mustLock(t, a, "name", "of a")
		for _, c := range []locker.Client{a, b} {
			value, err := c.Get("name")
			require.NoError(t, err)
			require.Equal(t, "of a", value)
			r := c.Inspect("name")
			require.NoError(t, r.Err)
			require.Equal(t, locker.Fail, r.Msg)
		}

		require.NoError(t, held.Unlock())
		free()
	})
}

// Holders reads every page, and skips keys that are not locks.
func TestHolders(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		a := server.NewClient(locker.WithPrefix("locks/"))
		b := server.NewClient(locker.WithPrefix("locks/"))
		outside := server.NewClient()
		etcd := server.Etcd()

		want := make([]locker.Holder, 500)
		for i := range want {
			name := fmt.Sprintf("many/%03d", i)
			held := mustLock(t, a, name, "a")
			want[i] = locker.Holder{Name: name, Value: "a", Token: held.Token}
		}
		mustLock(t, a, "other", "a")
		_, err := etcd.Put(t.Context(), "locks/many/data", "of the application")
		require.NoError(t, err)
		first := startLock(t.Context(), b, "many/001", "b")
		second := startLock(t.Context(), outside, "locks/many/001", "outside")

		got, err := a.Holders(t.Context(), "many/")
		require.NoError(t, err)
		waiters := got[1].Waiters
		require.Len(t, waiters, 2)
		require.Equal(t, "b", waiters[0].Value)
		require.Equal(t, "outside", waiters[1].Value)
		require.Less(t, waiters[0].Since, waiters[1].Since)
		require.Equal(t, fmt.Sprintf("%016x", waiters[0].Lease), waiters[0].LeaseID)

		waiterLeases := []int64{waiters[0].Lease, waiters[1].Lease}
		got[1].Waiters = nil
		for i := range got {
			require.NotZero(t, got[i].Lease)
			require.NotContains(t, waiterLeases, got[i].Lease)
			id, err := strconv.ParseInt(got[i].LeaseID, 16, 64)
			require.NoError(t, err)
			require.Equal(t, got[i].Lease, id)
			got[i].Lease, got[i].LeaseID = 0, ""
		}
		require.Equal(t, want, got)

		server.Delete("locks/many/001") // force-releases the lock
		require.NoError(t, (<-first).Unlock())
		require.NoError(t, (<-second).Err)
	})
}

func TestHolders_Deadline(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		server.Freeze()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		_, err := c.Holders(ctx, "")
		require.ErrorIs(t, err, locker.ErrNoAnswer)
		require.Equal(t, time.Second, time.Since(began))
	})
}

func TestHolder(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient(locker.WithPrefix("app/"))
		other := server.NewClient(locker.WithPrefix("app/"))
		ctx := t.Context()
		_, err := c.Holder(ctx, "a")
		require.IsType(t, locker.LockNotFound{}, err)

		r := mustLock(t, other, "a", "holder")
		mustLock(t, other, "a/b", "below")
		must(t, other.Semaphore("s", 1).TryLock(ctx, "slot"))
		must(t, other.WriteLock("w").TryLock(ctx, "writer"))
		all, err := c.Holders(ctx, "")
		require.NoError(t, err)
		require.Len(t, all, 4)
		require.Equal(t, r.Token, all[0].Token)

		for _, want := range all {
			requests := c.Stats().Requests
			h, err := c.Holder(ctx, want.Name)
			require.NoError(t, err)
			require.Equal(t, want, h)
			require.Equal(t, requests+1, c.Stats().Requests)
		}

		_, err = c.Holder(ctx, "")
		require.ErrorIs(t, err, locker.ErrInvalidName)
		_, err = locker.Client{}.Holder(ctx, "a")
		require.ErrorIs(t, err, locker.ErrClosed)

		server.Freeze()
		began := time.Now()
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err = c.Holder(short, "a")
		require.ErrorIs(t, err, locker.ErrNoAnswer)
		require.Equal(t, time.Second, time.Since(began))
	})
}
