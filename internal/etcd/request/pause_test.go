package request

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
)

// freeze simulates a process pause that ends now. A real one is impossible in virtual time, where
// timers are never late.
func (d *pauseDetector) freeze(pause time.Duration) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.lastRunning = time.Now().Add(-pause)
}

// The process is paused until the request's deadline, so Do must give etcd another chance to
// respond.
func TestDo_RetriesAfterAProcessPause(t *testing.T) {
	for name, c := range map[string]struct {
		pause    time.Duration
		cancel   bool // the caller gives up
		responds bool // etcd responds once the process resumes
		took     time.Duration
		err      error
	}{
		"etcd is healthy":      {time.Minute, false, true, time.Second, nil},
		"etcd is unresponsive": {time.Minute, false, false, time.Second + pauseRecovery, failure.ErrNoAnswer},
		"the caller gave up":   {time.Minute, true, true, time.Second, context.Canceled},
		"no pause":             {pauseCheckInterval, false, true, time.Second, failure.ErrNoAnswer},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				conn := connectToNothing(t)
				start := time.Now()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()

				var resumed atomic.Bool
				time.AfterFunc(time.Second-1, func() {
					conn.pauses.freeze(c.pause)
					resumed.Store(true)
					if c.cancel {
						cancel()
					}
				})

				limit := retry.Limit{Ctx: ctx, Deadline: start.Add(time.Second)}
				r := Do(limit, conn.Conn, func(ctx context.Context, m Member) (int, error) {
					if resumed.Load() && c.responds {
						return 1, nil
					}
					return never[int](ctx, m)
				})

				require.ErrorIs(t, r.Err, c.err)
				require.InDelta(t, c.took, time.Since(start), 1)
				require.True(t, r.Pending, "etcd may apply the first attempt")
			})
		})
	}
}

// A caller that waits for another goroutine's request gets the same extension as that request.
func TestWait_AfterAProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := connectToNothing(t)
		start := time.Now()
		time.AfterFunc(time.Second-1, func() { conn.pauses.freeze(time.Minute) })

		limit := retry.Limit{Ctx: t.Context(), Deadline: start.Add(time.Second), Pauses: conn.Conn}
		require.ErrorIs(t, limit.Wait(nil, nil), failure.ErrNoAnswer)
		require.InDelta(t, time.Second+pauseRecovery, time.Since(start), 1)
	})
}

func TestExtension_AfterAProcessPause(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := connectToNothing(t)
		time.Sleep(time.Hour)
		extension := func(deadline time.Time) time.Duration { return conn.Extension(retry.Limit{Deadline: deadline}) }

		for range 2 {
			require.LessOrEqual(t, extension(time.Now()), time.Duration(0))
			require.Zero(t, conn.RecentPause())

			conn.pauses.freeze(time.Minute)
			require.Equal(t, pauseRecovery, extension(time.Now()))
			require.Equal(t, time.Minute, conn.RecentPause())
			require.Equal(t, pauseRecovery, extension(time.Now().Add(-time.Second)), "the deadline passed during the pause")
			require.Zero(t, extension(time.Now().Add(-time.Hour)), "the pause began after the deadline")

			time.Sleep(pauseRecovery)
		}

		conn.close()
		time.Sleep(time.Hour)
		require.LessOrEqual(t, extension(time.Now()), time.Duration(0), "a closed connection should stop detecting pauses")
	})
}

// etcd is unresponsive, and the process is paused repeatedly. Only the pause that spans the
// deadline extends the call.
func TestDo_TimesOutDespiteRepeatedPauses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := connectToNothing(t)
		start := time.Now()

		var freezing sync.WaitGroup
		defer freezing.Wait()
		freezing.Go(func() {
			for range 10 {
				time.Sleep(2500 * ms)
				conn.pauses.freeze(2400 * ms)
				conn.RecentPause()
			}
		})

		r := Do(within(3*time.Second), conn.Conn, never[int])
		require.ErrorIs(t, r.Err, failure.ErrNoAnswer)
		require.Equal(t, 5*time.Second+pauseRecovery, time.Since(start))
	})
}
