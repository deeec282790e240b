package locker_test

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/lockertest"
)

// DoAll holds all locks while fn runs. The tokens are in the order of the names.
func TestDoAll(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		names := []string{"b", "c", "a"}

		err := c.DoAll(t.Context(), names, "v", func(ctx context.Context, tokens []int64) error {
			held, err := c.Holders(ctx, "")
			require.NoError(t, err)
			require.Len(t, held, len(names))
			require.Equal(t, []int64{held[1].Token, held[2].Token, held[0].Token}, tokens)
			return errOwn
		})
		require.Equal(t, errOwn, err)
		for _, name := range names {
			require.Equal(t, locker.Success, c.Inspect(name).Msg)
		}

		for _, names := range [][]string{nil, {"a", ""}, {"a", "b", "a"}} {
			err := c.DoAll(t.Context(), names, "v", notAllLocked)
			require.ErrorIs(t, err, locker.ErrInvalidName)
		}
	})
}

// If one lock cannot be acquired, DoAll releases those that it already holds.
func TestDoAll_OneIsHeld(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, other := server.NewClient(), server.NewClient()
		mustLock(t, other, "b", "v")

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		err := c.DoAll(ctx, []string{"a", "b"}, "v", notAllLocked)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.ErrorAs(t, err, new(locker.LockDenied))
		mustLock(t, other, "a", "v")
	})
}

// DoAll acquires 500 locks in a few dozen round trips. While it waits for one of them, it holds all
// the earlier locks and none of the later ones.
func TestDoAll_ManyNames(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		const delay = 10 * time.Millisecond // per request
		c, err := locker.NewFromClient(t.Context(), p.etcd(t, delayRequests(delay)), 15)
		require.NoError(t, err)
		defer c.Close()

		names := make([]string, 500)
		for i := range names {
			names[i] = fmt.Sprintf("%03d", i)
		}
		acquire := func() (took time.Duration) {
			began := time.Now()
			err := c.DoAll(t.Context(), names, "v", func(context.Context, []int64) error {
				took = time.Since(began)
				return nil
			})
			require.NoError(t, err)
			return took
		}
		require.Less(t, acquire(), 50*delay)

		other := p.newClient(t)
		taken := mustLock(t, other, names[300], "other")
		took := start(acquire)
		time.Sleep(time.Second)
		held, err := other.Holders(t.Context(), "")
		require.NoError(t, err)
		require.Len(t, held, 301)

		require.NoError(t, taken.Unlock())
		require.Less(t, <-took, time.Second+50*delay)
	})
}

func TestDoAll_TooManyNames(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		names := make([]string, 100_001)

		err := c.DoAll(t.Context(), names, "v", notAllLocked)
		require.ErrorIs(t, err, locker.ErrInvalidName)
		require.ErrorContains(t, err, "at most 100000 names, got 100001")

		err = c.DoAll(t.Context(), names[1:], "v", notAllLocked)
		require.ErrorContains(t, err, "must not be empty", "the number is within the limit")
	})
}

// If a lock is lost while DoAll is acquiring the others, DoAll does not call fn.
func TestDoAll_OneIsLostMeanwhile(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		etcd := p.etcd(t, intercept(func(_ context.Context, req any, send func() error) error {
			if mentions(t, req, "second") {
				p.Delete("first")
				time.Sleep(3 * time.Second)
			}
			return send()
		}))
		c, err := locker.NewFromClient(t.Context(), etcd, 6) // a 6 s TTL detects the loss within 2 s
		require.NoError(t, err)
		defer c.Close()

		err = c.DoAll(t.Context(), []string{"first", "second"}, "v", notAllLocked)
		require.ErrorIs(t, err, locker.ErrLost)
	})
}

// If the context is canceled with a cause (as on a signal) just after DoAll has acquired the last
// lock, the error matches both the cause and context.Canceled, as it would at any earlier point.
func TestDoAll_CanceledAfterTheLastLock(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		ctx, cancel := context.WithCancelCause(t.Context())
		ends := spiedContext{ctx, func() {
			if c.Stats().Held == 2 {
				cancel(errOwn)
			}
		}}

		err := c.DoAll(&ends, []string{"first", "second"}, "v", func(context.Context, []int64) error {
			panic("callback ran although the context is done")
		})
		assert.ErrorIs(t, err, context.Canceled)
		assert.ErrorIs(t, err, errOwn)
		assert.Zero(t, c.Stats().Held)
	})
}

// A spiedContext calls used each time its Done method is called.
type spiedContext struct {
	context.Context
	used func()
}

func (s *spiedContext) Done() <-chan struct{} {
	s.used()
	return s.Context.Done()
}

// DoAll does not jump the queue for a free lock that the first waiter has yet to acquire.
func TestDoAll_FreeWithWaiter(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		var slow atomic.Bool
		etcd := p.etcd(t, intercept(func(_ context.Context, _ any, send func() error) error {
			if slow.Load() {
				time.Sleep(time.Second)
			}
			return send()
		}))
		c, err := locker.NewFromClient(t.Context(), etcd, 15)
		require.NoError(t, err)
		defer c.Close()

		mustLock(t, p.newClient(t), "second", "holder")
		var turns []string
		first := start(func() error {
			return c.Do(t.Context(), "second", "waiter", func(context.Context, int64) error {
				turns = append(turns, "waiter")
				return nil
			})
		})
		time.Sleep(time.Second)

		slow.Store(true)
		p.Delete("second")
		err = p.newClient(t).DoAll(t.Context(), []string{"first", "second"}, "v", func(context.Context, []int64) error {
			turns = append(turns, "DoAll")
			return nil
		})
		require.NoError(t, err)

		require.NoError(t, <-first)
		require.Equal(t, []string{"waiter", "DoAll"}, turns)
	})
}

// The WaitAtMost limit covers all the locks together, even if etcd never responds to the request
// for a later one.
func TestDoAll_NoAnswerBeforeTheLimit(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		const limit = 4 * time.Second
		etcd := p.etcd(t, intercept(func(ctx context.Context, req any, send func() error) error {
			if mentions(t, req, "second") {
				<-ctx.Done()
				return ctx.Err()
			}
			return send()
		}))
		c, err := locker.NewFromClient(t.Context(), etcd, 15)
		require.NoError(t, err)
		defer c.Close()

		taken := mustLock(t, p.newClient(t), "first", "other")
		time.AfterFunc(limit/2, func() { taken.Unlock() })
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		began := time.Now()
		err = c.WaitAtMost(limit).DoAll(ctx, []string{"first", "second"}, "v", notAllLocked)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Less(t, time.Since(began), limit+slack)
	})
}

func TestDoAll_OneIsLost(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		names := []string{"a", "b", "c"}
		for _, lost := range names {
			err := c.DoAll(t.Context(), names, "v", func(ctx context.Context, _ []int64) error {
				server.Delete(lost)
				<-ctx.Done()
				require.ErrorIs(t, context.Cause(ctx), locker.ErrLost)
				return nil
			})
			require.ErrorIs(t, err, locker.ErrLost)
		}
	})
}

// Calls that list the same locks in different orders do not deadlock.
func TestDoAll_NoDeadlock(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		inside := 0
		done := make(chan error)
		for _, names := range [][]string{{"a", "b", "c"}, {"c", "b", "a"}, {"b", "c"}, {"c", "a"}} { // any two share a name
			c := server.NewClient()
			go func() {
				var err error
				for i := 0; i < 10 && err == nil; i++ {
					err = c.DoAll(t.Context(), names, "v", func(context.Context, []int64) error {
						inside++
						assert.Equal(t, 1, inside)
						time.Sleep(time.Millisecond)
						inside--
						return nil
					})
				}
				done <- err
			}()
		}

		for range 4 {
			require.NoError(t, <-done)
		}
	})
}

// etcd stops responding just after DoAll finds the middle lock held. Once the context is done,
// DoAll returns within one timeout, although it has to release the locks on both sides.
func TestDoAll_NoAnswerBeforeTheWait(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		mustLock(t, server.NewClient(), "b", "v")

		var requests atomic.Int32
		freezeAtRelease := intercept(func(_ context.Context, req any, send func() error) error {
			if !mentions(t, req, "c") {
				return send()
			}
			if n := requests.Add(1); n == 2 { // the release; request 1 acquired the lock
				server.Freeze()
			}
			return send()
		})
		config := server.Config()
		config.DialOptions = append(config.DialOptions, freezeAtRelease)
		c, err := locker.NewFromConfig(t.Context(), config, 15, locker.WithTimeout(2*time.Second))
		require.NoError(t, err)
		defer c.Close()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		began := time.Now()
		err = c.DoAll(ctx, []string{"a", "b", "c"}, "v", notAllLocked)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		require.Greater(t, requests.Load(), int32(1))
		require.Less(t, time.Since(began), 3*time.Second+slack)
	})
}

// DoAll releases its locks together, so an unresponsive etcd costs one timeout however many locks
// there are.
func TestDoAll_NoAnswerAtTheEnd(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient(locker.WithTimeout(time.Second))
		names := make([]string, 1000)
		for i := range names {
			names[i] = fmt.Sprint(i)
		}

		var ended time.Time
		err := c.DoAll(t.Context(), names, "v", func(context.Context, []int64) error {
			server.Freeze()
			ended = time.Now()
			return errOwn
		})

		require.Less(t, time.Since(ended), time.Second+slack)
		require.ErrorIs(t, err, errOwn)
		require.ErrorIs(t, err, locker.ErrNoAnswer)
	})
}

// On a slow link, DoAll sends enough releases at once to finish within the timeout.
func TestDoAll_ReleasesOverASlowLink(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		const rtt = 200 * time.Millisecond
		etcd := p.etcd(t, delayRequests(rtt))
		c, err := locker.NewFromClient(t.Context(), etcd, 60, locker.WithTimeout(time.Second))
		require.NoError(t, err)
		defer c.Close()

		var ended time.Time
		err = c.DoAll(t.Context(), numbered(2000), "v", func(context.Context, []int64) error {
			ended = time.Now()
			return nil
		})
		require.NoError(t, err)
		require.LessOrEqual(t, time.Since(ended), 3*rtt)
	})
}

// DoAll stops waiting for a later lock as soon as it loses an earlier one.
func TestDoAll_StopsWaitingAfterALoss(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		mustLock(t, server.NewClient(), "b", "another client")
		c := server.NewClient()
		ended := start(func() error {
			return c.DoAll(t.Context(), []string{"a", "b"}, "v", func(context.Context, []int64) error { return errOwn })
		})

		server.Delete("a")
		time.Sleep(lockertest.TTL)

		require.Len(t, ended, 1)
		require.ErrorIs(t, <-ended, locker.ErrLost)
		require.Zero(t, c.Stats().Waiting)
	})
}

// numbered returns n distinct lock names in sorted order.
func numbered(n int) []string {
	names := make([]string, n)
	for i := range names {
		names[i] = fmt.Sprintf("%06d", i)
	}
	return names
}

// Neither the depth of the callback's context nor the number of goroutines grows with the number of
// locks. The test counts all goroutines of the process, so it must not run in parallel.
func TestDoAll_ConstantOverhead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		c := server.NewClient()
		measure := func(n int) (depth, holding, releasing int) {
			done := start(func() error {
				return c.DoAll(t.Context(), numbered(n), "v", func(ctx context.Context, _ []int64) error {
					time.Sleep(time.Millisecond) // virtual time passes once all other goroutines are idle
					depth = strings.Count(fmt.Sprint(ctx), ".With")
					holding = etcdtest.Goroutines()
					server.Freeze()
					return nil
				})
			})

			time.Sleep(2 * time.Millisecond)
			releasing = etcdtest.Goroutines()

			server.Thaw()
			require.NoError(t, <-done)
			return depth, holding, releasing
		}

		depth, holding, releasing := measure(1000)
		moreDepth, moreHolding, moreReleasing := measure(3000)

		require.Positive(t, depth)
		require.Equal(t, depth, moreDepth)
		require.InDelta(t, holding, moreHolding, 20)
		require.InDelta(t, releasing, moreReleasing, 20)
	})
}

// The callback's context belongs to every lock of DoAll and of the enclosing calls, and to no
// other.
func TestDoAll_Context(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient(locker.WithPrefix("app/"))
		names := []string{"c", "a", "b"}
		var kept context.Context

		err := c.Do(t.Context(), "outer", "v", func(ctx context.Context, outer int64) error {
			return c.DoAll(ctx, names, "v", func(ctx context.Context, tokens []int64) error {
				kept = ctx
				for i, name := range names {
					require.Equal(t, tokens[i], locker.ReportFromContext(ctx, name).Token)
					require.ErrorIs(t, c.LockWait(ctx, name, "v", nil).Err, locker.ErrHeldByCaller)
				}

				require.Equal(t, outer, locker.ReportFromContext(ctx, "outer").Token)
				require.ErrorIs(t, c.LockWait(ctx, "outer", "v", nil).Err, locker.ErrHeldByCaller)

				// Another name, kind of lock or prefix is a different lock.
				require.Equal(t, locker.Fail, locker.ReportFromContext(ctx, "d").Msg)
				require.Equal(t, locker.Fail, locker.ReportFromContext(ctx, "app/a").Msg)
				require.NoError(t, c.LockWait(ctx, "d", "v", nil).Unlock())
				require.NoError(t, c.Semaphore("a", 1).Do(ctx, "v", noSlotWork))
				require.NoError(t, server.NewClient().LockWait(ctx, "a", "v", nil).Unlock())
				return ctx.Err()
			})
		})
		require.NoError(t, err)
		require.Equal(t, context.Canceled, context.Cause(kept))
	})
}

// However many releases fail, the error has a few lines, mentions a lost lock, and wraps every
// failure.
func TestDoAll_ShortError(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient(locker.WithTimeout(time.Second))
		names := numbered(1000)

		err := c.DoAll(t.Context(), names, "v", func(ctx context.Context, _ []int64) error {
			server.Delete(names[999])
			<-ctx.Done()
			server.Freeze()
			return errOwn
		})
		for _, want := range []error{errOwn, locker.ErrLost, locker.ErrNoAnswer, context.DeadlineExceeded} {
			require.ErrorIs(t, err, want)
		}

		lines := strings.Split(err.Error(), "\n")
		require.Len(t, lines, 3)
		require.Contains(t, lines[1], `unlock "000999": lock was lost`)
		require.Contains(t, lines[2], `unlock "000000"`)
		require.Contains(t, lines[2], "(and 998 more)")

		server.Thaw() // the releases continue in the background
		time.Sleep(time.Second)
		held, err := c.Holders(t.Context(), "")
		require.NoError(t, err)
		require.Empty(t, held)
	})
}

// The cost of using the callback's context should not depend on the number of locks.
func BenchmarkDoAll_Context(b *testing.B) {
	c := lockertest.NewServer(b).NewClient()
	for _, n := range []int{10, 5000} {
		names := numbered(n)
		err := c.DoAll(b.Context(), names, "v", func(ctx context.Context, _ []int64) error {
			b.Run(fmt.Sprint("WithTimeout/", n), func(b *testing.B) {
				for b.Loop() {
					_, cancel := context.WithTimeout(ctx, time.Hour)
					cancel()
				}
			})
			b.Run(fmt.Sprint("ReportFromContext/", n), func(b *testing.B) {
				for b.Loop() {
					locker.ReportFromContext(ctx, names[0])
				}
			})
			return nil
		})
		require.NoError(b, err)
	}
}
