package run

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A run that gives back one of several locks does not wait for a silent etcd. Otherwise a signal
// would not end it in time.
func TestTaking_Silence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		run := taking{held: &held{Conn: new(connect.Settings).NewConn(server.NewClient())}, ctx: t.Context(), o: Options{value: "first"}, names: []string{"a"}, tried: make([]tried, 1)}
		require.True(t, run.Try(0))
		server.Freeze()
		began := time.Now()
		run.Release(0)
		require.Zero(t, time.Since(began))
		server.Thaw()
		require.NoError(t, server.NewClient().LockWait(t.Context(), "a", "next", nil).Err)
	})
}

// A run that cannot get its lock must not retry just because -busy-status looks like an outage.
func TestHeals(t *testing.T) {
	for status := range 256 {
		require.False(t, heals((&Options{busy: status}).denied("held by the caller")), status)
	}
	require.True(t, heals(new(connect.Settings).Explain(locker.ErrNoAnswer)))
	require.True(t, heals(locker.ErrLost))
	require.False(t, heals(locker.ErrInvalidName))
}
