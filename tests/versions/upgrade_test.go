package versions

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	ttl  = 10 // in seconds; longer than a member takes to restart
	soon = time.Minute
)

// runningVersion returns the version that a member reports.
func runningVersion(t *testing.T, cluster *etcdtest.Cluster, member int) string {
	t.Helper()
	endpoint := cluster.Endpoints()[member]
	ctx, cancel := context.WithTimeout(t.Context(), soon)
	defer cancel()
	status, err := etcdtest.Connect(t, []string{endpoint}).Status(ctx, endpoint)
	require.NoError(t, err)
	return status.Version
}

// An outcome is the result of [takeTurns].
type outcome struct {
	turns int
	err   error
}

// takeTurns acquires and releases a lock until running is done, a call fails, or a fencing token
// doesn't increase. It always finishes its current turn.
func takeTurns(running context.Context, t *testing.T, c locker.Client, name string) (o outcome) {
	var lastToken int64
	for running.Err() == nil && o.err == nil {
		r := c.LockWait(t.Context(), name, "value", nil)
		if r.Err != nil {
			o.err = r.Err
			return o
		}
		o.turns++

		o.err = c.Unlock(name, nil)
		if r.Token <= lastToken {
			o.err = fmt.Errorf("token %d after %d", r.Token, lastToken)
		}
		lastToken = r.Token
	}
	return o
}

// A rolling upgrade through all etcd versions doesn't disturb clients that are holding, waiting
// for, handing off and watching locks.
func TestRollingUpgrade(t *testing.T) {
	all := servers(t)
	cluster := startCluster(t, 3, all[0])
	newClient := func() locker.Client {
		c, err := locker.New(cluster.Endpoints(), 10, ttl, context.Background())
		require.NoError(t, err)
		t.Cleanup(func() { require.NoError(t, c.Close()) })
		return c
	}
	holder, waiter, busy := newClient(), newClient(), newClient()

	held := map[string]locker.Report{}
	for i := range 20 {
		name := fmt.Sprint("held/", i)
		r := holder.Lock(name, "value", nil)
		require.NoError(t, r.Err)
		held[name] = r
	}

	values := make(chan string)
	watched := make(chan error, 1)
	quit := make(chan bool)
	go func() { watched <- waiter.Watch("held/0", values, quit) }()
	require.Equal(t, "value", etcdtest.ReceiveWithin(t, values, soon))

	waited := make(chan locker.Report, 1)
	go func() { waited <- waiter.LockWait(t.Context(), "held/1", "next", nil) }()

	// Hand a lock back and forth throughout the upgrade.
	ctx, stop := context.WithCancel(t.Context())
	outcomes := make(chan outcome, 2)
	for _, c := range []locker.Client{busy, waiter} {
		go func() { outcomes <- takeTurns(ctx, t, c, "busy") }()
	}

	for i, s := range all {
		for member := range 3 {
			if i > 0 {
				require.NoError(t, cluster.Stop(member))
				require.NoError(t, cluster.StartWith(member, s.path))
			}
			require.Equal(t, s.version, runningVersion(t, cluster, member))

			for name, r := range held {
				require.True(t, r.Held(), "%s with member %d at etcd %s", name, member, s.version)
			}
			r := busy.Lock("held/2", "other", nil)
			require.NoError(t, r.Err)
			require.Equal(t, locker.Fail, r.Msg)
		}
		_, err := cluster.Leader()
		require.NoError(t, err)
	}

	stop()
	for range 2 {
		o := etcdtest.ReceiveWithin(t, outcomes, soon)
		require.NoError(t, o.err)
		t.Log(o.turns, "turns")
		require.Greater(t, o.turns, 20)
	}

	// The wait and the watch are still running, and each notices its lock's release.
	require.Empty(t, waited)
	require.Empty(t, watched)
	require.NoError(t, holder.Unlock("held/1", nil))
	r := etcdtest.ReceiveWithin(t, waited, soon)
	require.NoError(t, r.Err)
	require.Greater(t, r.Token, held["held/1"].Token)

	require.NoError(t, holder.Unlock("held/0", nil))
	require.Equal(t, "", etcdtest.ReceiveWithin(t, values, soon), "the next value from Watch")
	close(quit)
	require.NoError(t, etcdtest.ReceiveWithin(t, watched, soon))
}
