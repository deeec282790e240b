package locker_test

import (
	"context"
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"
	"unsafe"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

func TestInvalidNamesAndValues(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		prefixed := server.NewClient(locker.WithPrefix("a/"))

		for what, call := range calls {
			for _, name := range []string{
				"",
				"/.waiting/",
				"a/.waiting",
				"a/.waiting/",
				"a/.waiting/1a",
				"a/.waiting/b/c",
			} {
				require.ErrorIs(t, call(c, name, "v"), locker.ErrInvalidName, "%s %q", what, name)
			}
			require.ErrorIs(t, call(prefixed, ".waiting", "v"), locker.ErrInvalidName,
				"%s: the key would be in the queue for the lock a", what)
		}

		for _, what := range []string{"Lock", "LockWait", "Do", "TryDo", "DoAll", "Lead", "Once"} {
			require.ErrorIs(t, calls[what](c, "name", ""), locker.ErrInvalidValue, what)
			require.ErrorIs(t, calls[what](c, "a/.slots", "v"), locker.ErrInvalidName,
				"%s: the key is the queue of semaphore a", what)
			require.ErrorIs(t, calls[what](prefixed, ".slots", "v"), locker.ErrInvalidName, what)
			require.ErrorIs(t, calls[what](c, "a/.slots/#0", "v"), locker.ErrInvalidName,
				"%s: the key is a slot of semaphore a", what)
		}

		never := func(context.Context, time.Time, int64) error { panic("fn runs without the lock") }
		require.ErrorIs(t, c.Schedule(t.Context(), "a/.slots", "v", every(time.Hour), never), locker.ErrInvalidName)
	})
}

// A name and a value that exceed 16 MiB together are rejected without a request.
func TestHugeNamesAndValues(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		huge := strings.Repeat("x", 16<<20+1)
		sent := c.Stats().Operations
		requireTooLarge := func(what string, err, blamed error) {
			t.Helper()
			require.ErrorIs(t, err, blamed, what)
			require.ErrorContains(t, err, "may have 16 MiB together", what)
			require.Equal(t, sent, c.Stats().Operations, what)
		}

		for _, what := range []string{"Lock", "Do", "Get", "Watch"} {
			requireTooLarge(what, calls[what](c, huge, "v"), locker.ErrInvalidName)
		}
		requireTooLarge("Lock", calls["Lock"](c, "n", huge[1:]), locker.ErrInvalidValue)
		requireTooLarge("Semaphore", c.Semaphore("n", 1).TryLock(t.Context(), huge).Err, locker.ErrInvalidValue)
		requireTooLarge("RWLock", c.WriteLock("n").TryLock(t.Context(), huge).Err, locker.ErrInvalidValue)
	})
}

// Nil and extreme arguments either return an error or select a default, and never panic.
func TestOddArguments(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		etcd := server.Etcd()
		var noCtx context.Context

		for what, call := range map[string]func() error{
			"New with a nil context": func() error {
				_, err := locker.New(machines, 5, 5, noCtx)
				return err
			},
			"New with no endpoints": func() error {
				_, err := locker.New(nil, 5, 5, t.Context())
				return err
			},
			"NewFromClient with a nil context": func() error {
				_, err := locker.NewFromClient(noCtx, etcd, 5)
				return err
			},
			"NewFromClient with a nil client": func() error {
				_, err := locker.NewFromClient(t.Context(), nil, 5)
				return err
			},
			"LockWait with a nil context": func() error { return c.LockWait(noCtx, "name", "v", nil).Err },
			"Do with a nil context":       func() error { return c.Do(noCtx, "name", "v", noWork) },
			"TryDo with a nil context": func() error {
				_, err := c.TryDo(noCtx, "name", "v", noWork)
				return err
			},
			"Lead with a nil context":  func() error { return c.Lead(noCtx, "name", "v", noWork) },
			"DoAll with a nil context": func() error { return c.DoAll(noCtx, []string{"name"}, "v", noWorkAll) },
			"Holders with a nil context": func() error {
				_, err := c.Holders(noCtx, "")
				return err
			},
			"Once with a nil context": func() error {
				_, err := c.Once(noCtx, "name", "v", time.Now(), noWork)
				return err
			},
			"Once with a nil callback": func() error {
				_, err := c.Once(t.Context(), "name", "v", time.Now(), nil)
				return err
			},
			"Follow with a nil context": func() error {
				return c.Follow(noCtx, "name", func(locker.Holder) error { return nil })
			},
			"Follow with a nil callback": func() error { return c.Follow(t.Context(), "name", nil) },
			"NewFromConfig with a nil context": func() error {
				_, err := locker.NewFromConfig(noCtx, clientv3.Config{Endpoints: machines}, 5)
				return err
			},
			"NewFromConfig with no endpoints": func() error {
				_, err := locker.NewFromConfig(t.Context(), clientv3.Config{}, 5)
				return err
			},
			"Watch with a nil channel": func() error { return c.Watch("name", nil, nil) },
			"Do with a nil callback":   func() error { return c.Do(t.Context(), "name", "v", nil) },
			"TryDo with a nil callback": func() error {
				_, err := c.TryDo(t.Context(), "name", "v", nil)
				return err
			},
			"DoAll with a nil callback": func() error { return c.DoAll(t.Context(), []string{"name"}, "v", nil) },
			"Lead with a nil callback":  func() error { return c.Lead(t.Context(), "name", "v", nil) },
		} {
			assert.NotPanics(t, func() { assert.Error(t, call(), what) }, what)
			assert.Equal(t, locker.Success, c.Inspect("name").Msg, what)
		}

		const year = 365 * 24 * 60 * 60
		for _, ttl := range []int64{math.MinInt64, 0, 1, year} {
			for _, timeout := range []time.Duration{-1, 0, time.Hour, math.MaxInt64} {
				c, err := locker.NewFromClient(t.Context(), etcd, ttl,
					locker.WithTimeout(timeout), locker.WithLogger(nil), locker.WithObserver(nil))
				require.NoError(t, err, "%d %d", ttl, timeout)

				r := mustLock(t, c, "name", "v")
				require.Positive(t, r.Remaining())
				require.NoError(t, r.Unlock())
				require.NoError(t, c.Close())
			}
		}
	})
}

// A TTL passed as a time.Duration would keep locks held for decades after a crash, so it is
// rejected before any request is sent. The same mistake in the timeout is harmless.
func TestTTL_Duration(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		etcd := server.Etcd()
		began := time.Now()
		server.Freeze()

		for _, ttl := range []int64{int64(time.Second), int64(15 * time.Second), 365*24*60*60 + 1, math.MaxInt64} {
			_, err := locker.New([]string{"127.0.0.1:1"}, 5, ttl, t.Context())
			require.ErrorContains(t, err, "seconds")
			_, err = locker.NewFromConfig(t.Context(), server.Config(), ttl)
			require.ErrorContains(t, err, "seconds")
			_, err = locker.NewFromClient(t.Context(), etcd, ttl)
			require.ErrorContains(t, err, "seconds")
		}
		require.Zero(t, time.Since(began))
	})

	c, err := locker.New(machines, int64(5*time.Second), 15, t.Context())
	require.NoError(t, err)
	require.NoError(t, c.Close())
}

// The client copies every name, value and prefix, so its caller may reuse their memory.
func TestReusedStrings(t *testing.T) {
	for what, test := range map[string]reuseTest{
		"Lock and Unlock": func(t *testing.T, r webRequest) {
			mustLock(t, r.client, r.name, r.value)
			r.reuse()
			require.NoError(t, r.client.Unlock("id-1", nil))
		},
		"Lock and quit": func(t *testing.T, r webRequest) {
			quit := make(chan bool)
			must(t, r.client.Lock(r.name, r.value, quit))
			r.reuse()
			close(quit)
			must(t, r.server.NewClient().WaitAtMost(time.Second).LockWait(r.ctx, "id-1", "next", nil))
		},
		"Lock and Detach": func(t *testing.T, r webRequest) {
			report := mustLock(t, r.client, r.name, r.value)
			r.reuse()
			require.NoError(t, errOf(report.Detach(r.ctx, time.Minute)))
			r.requireHeld(t)
		},
		"WithPrefix": func(t *testing.T, r webRequest) {
			prefix := locker.WithPrefix(r.name)
			r.reuse()
			mustLock(t, r.server.NewClient(prefix), "/a", "user-1")
			r.requireHeld(t)
		},
		"ReadLock": func(t *testing.T, r webRequest) {
			lock := r.client.ReadLock(r.name)
			r.reuse()
			must(t, lock.TryLock(r.ctx, "user-1"))
			r.requireHeld(t)
		},
		"a second waiter outlives the first": func(t *testing.T, r webRequest) {
			holder := mustLock(t, r.server.NewClient(), "id-1", "holder")
			first := start(func() error { return r.client.Do(r.ctx, r.name, r.value, notLocked) })
			second := startLock(t.Context(), r.client, "id-1", "user-1")
			r.cancel()
			require.ErrorIs(t, <-first, context.Canceled)
			r.reuse()

			require.NoError(t, holder.Unlock())
			must(t, <-second)
			r.requireHeld(t)
		},

		"TryLock": reuseAfterDenial(func(r webRequest) locker.Report { return r.client.TryLock(r.ctx, r.name, r.value) }),
		"TryDo": reuseAfterRefusal(func(r webRequest) error {
			return errOf(r.client.TryDo(r.ctx, r.name, r.value, notLocked))
		}),
		"Semaphore.TryLock": reuseAfterDenial(func(r webRequest) locker.Report {
			return r.client.Semaphore(r.name, 1).TryLock(r.ctx, r.value)
		}),
		"RWLock.TryLock": reuseAfterDenial(func(r webRequest) locker.Report {
			return r.client.WriteLock(r.name).TryLock(r.ctx, r.value)
		}),

		"Do":   reuseDuringWait(func(r webRequest) error { return r.client.Do(r.ctx, r.name, r.value, r.work) }),
		"Lead": reuseDuringWait(func(r webRequest) error { return r.client.Lead(r.ctx, r.name, r.value, r.work) }),
		"DoAll": reuseDuringWait(func(r webRequest) error {
			work := func(ctx context.Context, tokens []int64) error { return r.work(ctx, tokens[0]) }
			return r.client.DoAll(r.ctx, []string{r.name}, r.value, work)
		}),
		"Semaphore.Do": reuseDuringWait(func(r webRequest) error {
			return r.client.Semaphore(r.name, 1).Do(r.ctx, r.value, r.slotWork)
		}),
		"RWLock.Do": reuseDuringWait(func(r webRequest) error {
			return r.client.ReadLock("id-1").Do(r.ctx, r.value, r.work)
		}),
		"Once": reuseDuringWait(func(r webRequest) error {
			return errOf(r.client.Once(r.ctx, r.name, r.value, time.Now(), r.work))
		}),
		"Schedule": reuseDuringWait(func(r webRequest) error {
			work := func(ctx context.Context, _ time.Time, token int64) error { return r.work(ctx, token) }
			return r.client.Schedule(r.ctx, r.name, r.value, every(time.Minute), work)
		}),
		"Share": reuseDuringWait(func(r webRequest) error {
			return r.client.Share(r.ctx, r.name, r.value, 1, r.slotWork)
		}),

		"Get":    reuseAfterError(func(r webRequest) error { return errOf(r.client.Get(r.name)) }),
		"Holder": reuseAfterError(func(r webRequest) error { return errOf(r.client.Holder(r.ctx, r.name)) }),

		"Inspect": reuseDuringOutage(func(r webRequest) error { return r.client.Inspect(r.name).Err }),
		"Holders": reuseDuringOutage(func(r webRequest) error { return errOf(r.client.Holders(r.ctx, r.name)) }),
		"Unlock":  reuseDuringOutage(func(r webRequest) error { return r.client.Unlock(r.name, nil) }),
		"Extend":  reuseDuringOutage(func(r webRequest) error { return errOf(r.client.Extend(r.ctx, r.name, 1)) }),
		"Release": reuseDuringOutage(func(r webRequest) error { return r.client.Release(r.ctx, r.name, 1) }),
		"Watch": func(t *testing.T, r webRequest) {
			mustLock(t, r.client, "id-1", "user-1")
			r.server.Freeze()
			values, _ := watch(r.client, r.name, nil /* quit */)
			synctest.Wait()
			r.reuse()

			time.Sleep(7 * time.Second) // until Watch has repeated its first read
			r.server.Thaw()
			require.Equal(t, "user-1", <-values)
		},
		"Follow": reuseDuringOutage(func(r webRequest) error {
			return r.client.Follow(r.ctx, r.name, func(locker.Holder) error { return nil })
		}),
		"FollowShare": reuseDuringOutage(func(r webRequest) error {
			return r.client.FollowShare(r.ctx, r.name, func(map[int]string) error { return nil })
		}),
	} {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				r := newWebRequest(t, server)
				test(t, r)
				require.NoError(t, r.client.Close())
			})
		})
	}
}

// A webRequest has strings whose memory can be reused, like those of a request in Fiber.
type webRequest struct {
	name, value string // "id-1" and "user-1"
	reuse       func() // overwrites them with "id-2" and "user-2"

	ctx     context.Context
	cancel  context.CancelFunc
	server  *lockertest.Server
	client  locker.Client // has no prefix, because prepending one would copy the name
	events  <-chan locker.Event
	working chan struct{} // closed when work starts
}

func newWebRequest(t *testing.T, server *lockertest.Server) webRequest {
	name, value := []byte("id-1"), []byte("user-1")
	ctx, cancel := context.WithCancel(t.Context())
	events := make(chan locker.Event, 100) // more than any case causes

	return webRequest{
		name:  unsafe.String(&name[0], len(name)),
		value: unsafe.String(&value[0], len(value)),
		reuse: func() {
			copy(name, "id-2")
			copy(value, "user-2")
		},
		ctx:     ctx,
		cancel:  cancel,
		server:  server,
		client:  server.NewClient(locker.WithObserver(func(e locker.Event) { events <- e })),
		events:  events,
		working: make(chan struct{}),
	}
}

// work is a callback that keeps its lock until the request is canceled.
func (r webRequest) work(ctx context.Context, _ int64) error {
	close(r.working)
	<-ctx.Done()
	return ctx.Err()
}

func (r webRequest) slotWork(ctx context.Context, _ int, token int64) error {
	return r.work(ctx, token)
}

// newRival returns another client, which holds every kind of lock named "id-1".
func (r webRequest) newRival(t *testing.T) locker.Client {
	t.Helper()
	rival := r.server.NewClient()
	mustLock(t, rival, "id-1", "rival")
	must(t, rival.Semaphore("id-1", 1).TryLock(r.ctx, "rival"))
	must(t, rival.WriteLock("id-1").TryLock(r.ctx, "rival"))
	return rival
}

// requireHeld checks that etcd has a lock, and that every lock has the original name and value.
func (r webRequest) requireHeld(t *testing.T) {
	t.Helper()
	holders, err := r.client.Holders(t.Context(), "")
	require.NoError(t, err)
	require.NotEmpty(t, holders)
	for _, holder := range holders {
		require.Contains(t, holder.Name, "id-1")
		require.Contains(t, holder.Value, "user-1")
	}
}

// A reuseTest passes a request's strings to the client, reuses them, and checks the outcome.
type reuseTest func(t *testing.T, r webRequest)

// reuseAfterRefusal checks the event for a try-lock that finds its lock already held.
func reuseAfterRefusal(call func(webRequest) error) reuseTest {
	return func(t *testing.T, r webRequest) {
		r.newRival(t)
		require.NoError(t, call(r))
		r.reuse()

		event := <-r.events
		require.Equal(t, locker.Refused, event.Kind)
		require.Equal(t, "id-1", event.Name)
	}
}

// reuseAfterDenial is like reuseAfterRefusal for TryLock, and checks its error too.
func reuseAfterDenial(call func(webRequest) locker.Report) reuseTest {
	return func(t *testing.T, r webRequest) {
		var report locker.Report
		checkEvent := reuseAfterRefusal(func(r webRequest) error {
			report = call(r)
			return nil
		})
		checkEvent(t, r)

		requireContended(t, report)
		require.ErrorContains(t, report.Err, `"id-1"`)
	}
}

// reuseDuringWait checks the lock that a call acquires after it has waited for another holder.
func reuseDuringWait(call func(webRequest) error) reuseTest {
	return func(t *testing.T, r webRequest) {
		rival := r.newRival(t)
		result := start(func() error { return call(r) })
		require.Empty(t, result)
		r.reuse()

		require.NoError(t, rival.Close())
		<-r.working
		r.requireHeld(t)

		r.cancel()
		require.ErrorIs(t, <-result, context.Canceled)
	}
}

// reuseAfterError checks the error that a call returns for a free lock.
func reuseAfterError(call func(webRequest) error) reuseTest {
	return func(t *testing.T, r webRequest) {
		err := call(r)
		r.reuse()
		require.ErrorContains(t, err, `"id-1"`)
	}
}

// reuseDuringOutage checks the error that a call returns when etcd doesn't respond.
func reuseDuringOutage(call func(webRequest) error) reuseTest {
	return func(t *testing.T, r webRequest) {
		mustLock(t, r.client, "id-1", "user-1") // or Unlock would send no request
		r.server.Freeze()
		defer r.server.Thaw()

		result := start(func() error { return call(r) })
		require.Empty(t, result)
		r.reuse()
		require.ErrorContains(t, <-result, `"id-1"`)
	}
}
