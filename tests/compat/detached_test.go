package compat

import (
	"os"
	"os/exec"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// testDetached checks that clients of the previous release see a detached lock as an ordinary held
// lock, and that their own locks are safe from Extend and Release. worker and try are the programs
// of those names, built with that release.
func testDetached(t *testing.T, worker, try string) {
	t.Parallel()
	ctx := t.Context()
	lock := newLock(t, 0 /* slots */)
	client, err := locker.New(machines, 10, 60, ctx)
	require.NoError(t, err)
	defer client.Close()

	tryEarlier := func() string {
		cmd := exec.CommandContext(ctx, try, strings.Join(machines, ","), lock.name)
		cmd.Stderr = os.Stderr
		out, err := cmd.Output()
		require.NoError(t, err)
		return strings.TrimSpace(string(out))
	}
	acquire := func() locker.Report {
		r := client.TryLock(ctx, lock.name, "current")
		require.NoError(t, r.Err)
		require.True(t, r.Held())
		return r
	}
	holder := func() locker.Holder {
		h, err := client.Holder(ctx, lock.name)
		require.NoError(t, err)
		return h
	}

	// One waiter queues before Detach and one after it. Release serves them in order.
	r := acquire()
	require.False(t, syncutil.Closed(r.Contended()))
	first := lock.enter(t, worker)
	etcdtest.ReceiveWithin(t, r.Contended(), soon)
	token, err := r.Detach(ctx, time.Hour)
	require.NoError(t, err)
	second := lock.enter(t, worker)
	require.Equal(t, token, holder().Token)
	require.NoError(t, client.Release(ctx, lock.name, token))
	require.Equal(t, first, lock.holder(t))

	// The waiter's lock is attached, so even its own token can't extend or release it.
	attached := holder()
	_, err = client.Extend(ctx, lock.name, attached.Token)
	require.ErrorIs(t, err, locker.ErrLost)
	require.ErrorIs(t, client.Release(ctx, lock.name, attached.Token), locker.ErrLost)
	require.Equal(t, attached, holder())
	lock.finish(t, first) // the worker fails if it has lost the lock
	require.Equal(t, second, lock.holder(t))
	lock.finish(t, second)

	// With an empty queue, only the detached lock itself can reject a try-lock.
	token, err = acquire().Detach(ctx, time.Hour)
	require.NoError(t, err)
	require.Equal(t, "fail current", tryEarlier())
	require.NoError(t, client.Release(ctx, lock.name, token))

	// A waiter gets the lock when it expires, and no sooner.
	const ttl = 2 * time.Second
	r = acquire()
	third := lock.enter(t, worker)
	began := time.Now()
	_, err = r.Detach(ctx, ttl)
	require.NoError(t, err)
	require.Equal(t, third, lock.holder(t))
	require.GreaterOrEqual(t, time.Since(began), ttl)
	lock.finish(t, third)
	require.Empty(t, lock.keys(t))
}
