package run

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A long wait writes a line every five minutes, even if nothing changes, and says at its end how
// long it has lasted. CI services end a job that is silent for ten minutes.
func TestAnnouncer(t *testing.T) {
	output, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	require.NoError(t, err)
	defer output.Close()
	defer func(stderr *os.File) { os.Stderr = stderr }(os.Stderr)
	os.Stderr = output
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		server.NewClient().Lock("job", "first", nil)
		waiter, say := server.NewClient(), announcer{conn: server.Etcd().ActiveConnection()}
		var waiting sync.WaitGroup
		waiting.Go(func() { waiter.LockWait(t.Context(), "job", "second", nil) })
		stop := say.follow(t.Context(), waiter, "job", "job", 0)
		time.Sleep(6 * time.Minute)
		server.Freeze() // ends the wait, and the run tries again
		waiting.Wait()
		stop()
		stop = say.follow(t.Context(), waiter, "job", "job", 0)
		time.Sleep(6 * time.Minute)
		server.Thaw()
		stop()
		say.acquired()
		synctest.Wait()
	})
	text, err := os.ReadFile(output.Name())
	require.NoError(t, err)
	require.Regexp(t, `^locker: waiting for job, held by first; before us in the queue: 1
locker: waiting for job for 5m1s, held by first; before us in the queue: 1
locker: waiting for job for 11m\d+s
locker: acquired job after 12m\d+s
$`, string(text))
}

// What a waiting run reads does not depend on the number of locks below its name.
func TestAnnouncer_ManyLocks(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		etcd, holder := server.Etcd(), server.NewClient()
		holder.Lock("orders", "first", nil)
		for i := range 300 {
			holder.Lock(fmt.Sprint("orders/", i), "another lock", nil)
		}
		ctx, cancel := context.WithCancel(t.Context())
		var waiting sync.WaitGroup
		waiting.Go(func() { server.NewClient().LockWait(ctx, "orders", "second", nil) })
		synctest.Wait()
		say := announcer{conn: etcd.ActiveConnection()}
		holders, waiters, err := say.clientsOf(t.Context(), locker.Client{}, "orders") // the zero Client can list nothing
		require.NoError(t, err)
		require.Len(t, holders, 1)
		require.Equal(t, "first", holders[0].Value)
		require.Len(t, waiters, 1)
		require.Equal(t, "second", waiters[0].Value)
		cancel()
		waiting.Wait()
	})
}
