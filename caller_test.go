package locker_test

import (
	"context"
	"os"
	"os/signal"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A call that would wait for its own caller returns ErrHeldByCaller immediately.
func TestErrHeldByCaller(t *testing.T) {
	type key struct{}
	for what, call := range map[string]func(ctx context.Context, c locker.Client) error{
		"Do": func(ctx context.Context, c locker.Client) error { return c.Do(ctx, "a", "v", notLocked) },
		"DoAll": func(ctx context.Context, c locker.Client) error {
			return c.DoAll(ctx, []string{"z", "a"}, "v", notAllLocked)
		},
		"Lead":     func(ctx context.Context, c locker.Client) error { return c.Lead(ctx, "a", "v", notLocked) },
		"LockWait": func(ctx context.Context, c locker.Client) error { return c.LockWait(ctx, "a", "v", nil).Err },
		"Do within Do for another name": func(ctx context.Context, c locker.Client) error {
			return c.Do(ctx, "b", "v", func(ctx context.Context, _ int64) error { return c.Do(ctx, "a", "v", notLocked) })
		},
		"Do within DoAll for other names": func(ctx context.Context, c locker.Client) error {
			return c.DoAll(ctx, []string{"b", "c"}, "v", func(ctx context.Context, _ []int64) error {
				return c.Do(ctx, "a", "v", notLocked)
			})
		},
		"Do with a context value": func(ctx context.Context, c locker.Client) error {
			return c.Do(context.WithValue(ctx, key{}, 1), "a", "v", notLocked)
		},
		"Do with a cancelable context, as in an errgroup": func(ctx context.Context, c locker.Client) error {
			ctx, cancel := context.WithCancelCause(ctx)
			defer cancel(nil)
			return c.Do(context.WithValue(ctx, key{}, 1), "a", "v", notLocked)
		},
		"Do with a timeout, and for another name": func(ctx context.Context, c locker.Client) error {
			ctx, cancel := context.WithTimeout(ctx, time.Minute)
			defer cancel()
			return c.Do(ctx, "b", "v", func(ctx context.Context, _ int64) error {
				ctx, cancel := context.WithCancel(ctx)
				defer cancel()
				return c.Do(ctx, "a", "v", notLocked)
			})
		},
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				c := server.NewClient()
				inside := func(ctx context.Context) error {
					began := time.Now()
					require.ErrorIs(t, call(ctx, c), locker.ErrHeldByCaller)
					require.Zero(t, time.Since(began))
					return nil
				}

				err := c.Do(t.Context(), "a", "v", func(ctx context.Context, _ int64) error { return inside(ctx) })
				require.NoError(t, err)

				err = c.DoAll(t.Context(), []string{"a", "y"}, "v", func(ctx context.Context, _ []int64) error {
					return inside(ctx)
				})
				require.NoError(t, err)
			})
		})
	}
}

// Self-deadlock is also detected through context types from other packages. The test runs in real
// time, because signal.NotifyContext does not work under synctest.
func TestErrHeldByCaller_OtherTypes(t *testing.T) {
	type request struct {
		context.Context
		user string
	}

	c := lockertest.NewServer(t).NewClient()
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	err := c.Do(ctx, "name", "v", func(ctx context.Context, _ int64) error {
		notified, stop := signal.NotifyContext(ctx, os.Interrupt)
		defer stop()

		for _, derived := range []context.Context{notified, request{ctx, "user"}, &request{notified, "user"}} {
			derived, cancel := context.WithCancel(derived)
			defer cancel()
			assert.ErrorIs(t, c.LockWait(derived, "name", "v", nil).Err, locker.ErrHeldByCaller)
		}
		return nil
	})
	require.NoError(t, err)
}

// A context that is derived from the holder's, but is not canceled with it, may wait for the
// release.
func TestErrHeldByCaller_MayWait(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		var later <-chan locker.Report

		err := c.Do(t.Context(), "name", "v", func(ctx context.Context, _ int64) error {
			ran, err := c.TryDo(ctx, "name", "v", notLocked)
			assert.NoError(t, err, "TryDo never waits")
			assert.False(t, ran)

			for _, detached := range []context.Context{context.WithoutCancel(ctx), detachedCtx{ctx}} {
				limited, cancel := context.WithTimeout(detached, time.Minute)
				defer cancel()
				assert.ErrorIs(t, c.LockWait(limited, "name", "v", nil).Err, context.DeadlineExceeded)
			}

			later = startLock(context.WithoutCancel(ctx), c, "name", "v")
			assert.Empty(t, later)
			return nil
		})
		require.NoError(t, err)
		require.NoError(t, (<-later).Err)
	})
}

// A slot counts once, however many contexts carry it.
func TestErrHeldByCaller_SlotInTwoContexts(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		semaphore := server.NewClient().Semaphore("name", 2)
		err := semaphore.Do(t.Context(), "v", func(ctx context.Context, _ int, _ int64) error {
			ctx, cancel := locker.ReportFromContext(ctx, "name").Context(ctx)
			defer cancel()
			return semaphore.Do(ctx, "v", noSlotWork)
		})
		require.NoError(t, err)
	})
}

// detachedCtx is a hand-written context.WithoutCancel, as programs used before Go 1.21.
type detachedCtx struct{ context.Context }

func (detachedCtx) Deadline() (time.Time, bool) { return time.Time{}, false }
func (detachedCtx) Done() <-chan struct{}       { return nil }
func (detachedCtx) Err() error                  { return nil }
