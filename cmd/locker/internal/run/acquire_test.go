package run

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/lockertest"
)

// Releasing one of several locks must not wait for an unresponsive etcd, or a signal could not stop
// the run in time.
func TestAcquirer_UnresponsiveEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		run := acquirer{
			held:     &held{Conn: new(connect.Settings).NewConn(server.NewClient())},
			waitCtx:  t.Context(),
			opts:     Options{value: "first"},
			names:    []string{"a"},
			acquired: make([]acquisition, 1),
		}
		require.True(t, run.Try(0))

		server.Freeze()
		began := time.Now()
		run.Release(0)
		require.Zero(t, time.Since(began))

		server.Thaw()
		require.NoError(t, server.NewClient().LockWait(t.Context(), "a", "next", nil).Err)
	})
}

// With -try, a run reports when a detached lock expires. If the job is overdue, it doesn't blame a
// hung holder, even after a wait.
func TestAcquirer_Detached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		_, err := server.NewClient().Lock("job", "ops", nil).Detach(t.Context(), 90*time.Second)
		require.NoError(t, err)
		run := acquirer{
			held:      &held{Conn: new(connect.Settings).NewConn(server.NewClient()), lockCtx: context.Background()},
			waitCtx:   t.Context(),
			announcer: &announcer{disabled: true},
			names:     []string{"job"},
			opts:      Options{value: "cron", try: true, busyStatus: exit.Busy, names: []string{"job"}},
		}

		err = run.Wait(0)
		require.Equal(t, exit.Busy, exit.StatusOf(err))
		require.Regexp(t, `^job is held by ops, detached, expires in 1m\d\ds$`, err.Error())

		_, err = server.Etcd().Put(t.Context(), keys.Tick("job"), "1999-01-01T00:00:00Z")
		require.NoError(t, err)
		run.opts.every = cli.Duration(24 * time.Hour)
		run.opts.tick = time.Now()
		require.Regexp(t, `expires in \w+; the job is overdue: it last succeeded for tick `, run.Wait(0).Error())

		waiting, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		run.waitCtx = waiting
		run.opts.try = false
		require.ErrorContains(t, run.Wait(0), `held by "ops"; the job is overdue`)
	})
}

// A run that cannot get its lock must not retry just because -busy-status looks like an outage.
func TestTransient(t *testing.T) {
	for status := range 256 {
		opts := &Options{busyStatus: status}
		require.False(t, transient(opts.busyError("held by the caller")), status)
	}

	require.True(t, transient(new(connect.Settings).Explain(locker.ErrNoAnswer)))
	require.True(t, transient(locker.ErrLost))
	require.False(t, transient(locker.ErrInvalidName))
}
