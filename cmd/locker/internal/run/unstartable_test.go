package run

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A host that lacks the command neither keeps another host from running the job, nor overwrites
// that host's success.
func TestRecordUnstartable_OtherHost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		tick := time.Now()
		other := server.NewClient()
		var sent atomic.Int32
		c := intercepted(t, server, func(event string) {
			if event != "Txn sent" {
				return
			}
			if n := sent.Add(1); n == 2 { // between the read and the write
				succeed := func(context.Context, int64) error { return nil }
				ran, err := other.Once(t.Context(), "job", "db-2", tick, succeed)
				require.NoError(t, err)
				require.True(t, ran)
			}
		})

		require.NoError(t, recordUnstartable(c, Options{names: []string{"job"}, value: "db-1", tick: tick}))

		j, err := state.Job(t.Context(), c, "job")
		require.NoError(t, err)
		require.Equal(t, "db-2", j.Success.Value)
		require.Equal(t, keys.Succeeded, j.Attempt.Outcome)
	})
}

func TestRecordUnstartable_ReservedName(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := new(connect.Settings).NewConn(lockertest.NewServer(t).NewClient())
		err := recordUnstartable(c, Options{names: []string{"a/.waiting"}, value: "db-1", tick: time.Now()})
		require.ErrorIs(t, err, locker.ErrInvalidName)
	})
}
