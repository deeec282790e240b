package run

import (
	"fmt"
	"os"
	"path/filepath"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A long wait prints a line every five minutes even if nothing changes, because CI services kill a
// job that prints nothing for ten minutes. The last line reports how long the wait took.
func TestAnnouncer(t *testing.T) {
	stderr := captureStderr(t)
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		server.NewClient().Lock("job", "first", nil)
		waiter := new(connect.Settings).NewConn(server.NewClient())

		var say announcer
		var waiting sync.WaitGroup
		waiting.Go(func() { waiter.Locks.LockWait(t.Context(), "job", "second", nil) })
		stop := say.follow(t.Context(), waiter, "job", "job", 0)
		time.Sleep(6 * time.Minute)
		server.Freeze() // makes the wait fail, after which `locker run` would retry
		waiting.Wait()
		stop()

		stop = say.follow(t.Context(), waiter, "job", "job", 0)
		time.Sleep(6 * time.Minute)
		server.Thaw()
		stop()

		say.acquired()
		synctest.Wait()
	})

	require.Regexp(t, `^locker: waiting for job, held by first; next in the queue
locker: waiting for job for 5m1s, held by first; next in the queue
locker: waiting for job for 11m\d+s
locker: acquired job after 12m\d+s
$`, stderr())
}

// A run that waits for a detached lock reports when the lock expires, but the countdown alone
// doesn't cause a new line.
func TestAnnouncer_Detached(t *testing.T) {
	stderr := captureStderr(t)
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		_, err := server.NewClient().Lock("job", "first", nil).Detach(t.Context(), 7*time.Minute)
		require.NoError(t, err)
		waiter := new(connect.Settings).NewConn(server.NewClient())

		var say announcer
		stop := say.follow(t.Context(), waiter, "job", "job", 0)
		require.NoError(t, waiter.Locks.LockWait(t.Context(), "job", "second", nil).Err)
		stop()
		synctest.Wait()
	})

	require.Regexp(t, `^locker: waiting for job, held by first, detached, expires in 6m5\ds; next in the queue
locker: waiting for job for 5m1s, held by first, detached, expires in 1m5\ds; next in the queue
$`, stderr())
}

// A wait for an unreachable etcd also prints a line every five minutes.
func TestAnnouncer_Outage(t *testing.T) {
	stderr := captureStderr(t)
	synctest.Test(t, func(t *testing.T) {
		var say announcer
		for minute := range 12 {
			say.retrying(fmt.Errorf("minute %d", minute))
			time.Sleep(time.Minute)
		}
	})
	require.Equal(t, "locker: retrying: minute 0\nlocker: retrying: minute 5\nlocker: retrying: minute 10\n", stderr())
}

// captureStderr redirects standard error until the test ends, and returns a function that reads it.
func captureStderr(t *testing.T) (read func() string) {
	output, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	require.NoError(t, err)

	stderr := os.Stderr
	os.Stderr = output
	t.Cleanup(func() {
		os.Stderr = stderr
		output.Close()
	})

	return func() string {
		text, err := os.ReadFile(output.Name())
		require.NoError(t, err)
		return string(text)
	}
}
