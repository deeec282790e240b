package locker_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// mustDetach acquires a free lock with the value "detached" and detaches it.
func mustDetach(t *testing.T, c locker.Client, name string, ttl time.Duration) (token int64) {
	t.Helper()
	token, err := mustLock(t, c, name, "detached").Detach(t.Context(), ttl)
	require.NoError(t, err)
	return token
}

// tokenOf returns a lock's current token, or 0 if the lock is free.
func tokenOf(t *testing.T, c locker.Client, name string) int64 {
	t.Helper()
	h, err := c.Holder(t.Context(), name)
	if !errors.As(err, new(locker.LockNotFound)) {
		require.NoError(t, err)
	}
	return h.Token
}

func TestDetach_OutlivesTheClient(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		events := make(chan locker.Event, 10)
		c := server.NewClient(locker.WithPrefix("app/"), locker.WithObserver(func(e locker.Event) { events <- e }))
		other := server.NewClient(locker.WithPrefix("app/"))
		quit := make(chan bool)
		r := must(t, c.Lock("a", "editor", quit))
		time.Sleep(lockertest.TTL) // by now the client watches the key

		token, err := r.Detach(t.Context(), time.Hour)
		require.NoError(t, err)
		require.Greater(t, token, r.Token)

		// For this client, the lock counts as released.
		<-r.Done
		require.ErrorIs(t, r.Cause(), locker.ErrReleased)
		require.ErrorIs(t, r.Unlock(), locker.ErrNotHeld)
		require.ErrorIs(t, c.Unlock("a", nil), locker.ErrNotHeld)
		_, err = r.Detach(t.Context(), time.Hour)
		require.ErrorIs(t, err, locker.ErrNotHeld)

		close(quit)
		kinds := []locker.EventKind{(<-events).Kind, (<-events).Kind}
		require.Equal(t, []locker.EventKind{locker.Acquired, locker.Released}, kinds)
		requireContended(t, c.TryLock(t.Context(), "a", "again"))

		stats := c.Stats()
		require.Equal(t, [3]int64{0, 1, 0}, [3]int64{int64(stats.Held), stats.Released, stats.LostKey})
		require.NoError(t, c.Close())

		// For everyone else, it is held until the TTL has passed.
		time.Sleep(time.Hour - time.Millisecond)
		h, err := other.Holder(t.Context(), "a")
		require.NoError(t, err)
		require.Equal(t, "editor", h.Value)
		require.Equal(t, token, h.Token)

		time.Sleep(2 * time.Millisecond)
		require.Zero(t, tokenOf(t, other, "a"))
	})
}

func TestDetach_RoundsTheTTLUp(t *testing.T) {
	const year = 365 * 24 * time.Hour
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		etcd := server.Etcd()

		for ttl, want := range map[time.Duration]time.Duration{
			100 * time.Millisecond: 2 * time.Second,
			5 * time.Second:        5 * time.Second,
			5*time.Second + 1:      6 * time.Second,
			year - time.Second + 1: year,
			year:                   year,
		} {
			mustDetach(t, c, ttl.String(), ttl)

			h, err := c.Holder(t.Context(), ttl.String())
			require.NoError(t, err)
			lease, err := etcd.TimeToLive(t.Context(), clientv3.LeaseID(h.Lease))
			require.NoError(t, err)
			require.Equal(t, want, time.Duration(lease.GrantedTTL)*time.Second, "TTL %v", ttl)
		}
	})
}

// The lock is never free, and Release hands it to the first waiter.
func TestDetach_KeepsTheQueue(t *testing.T) {
	for _, contended := range []bool{false, true} { // a client that waited for the lock has more state
		t.Run(fmt.Sprint("contended=", contended), func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				c, other := server.NewClient(), server.NewClient()
				ctx := t.Context()
				if contended {
					earlier := mustLock(t, other, "a", "earlier")
					time.AfterFunc(time.Second, func() { earlier.Unlock() })
				}
				r := must(t, c.LockWait(ctx, "a", "holder", nil))
				waiters := []<-chan locker.Report{
					startLock(ctx, server.NewClient(), "a", "first"),
					startLock(ctx, server.NewClient(), "a", "second"),
					startLock(ctx, c, "a", "local"),
				}

				created := func() int64 {
					resp, err := server.Etcd().Get(ctx, "a")
					require.NoError(t, err)
					return resp.Kvs[0].CreateRevision
				}
				before := created()

				token, err := r.Detach(ctx, time.Hour)
				require.NoError(t, err)
				time.Sleep(time.Minute)
				require.Equal(t, token, tokenOf(t, c, "a"))

				require.NoError(t, other.Release(ctx, "a", token))
				require.Equal(t, before, created(), "the key was deleted in between")
				for _, w := range waiters {
					next := must(t, <-w)
					require.Greater(t, next.Token, token)
					require.NoError(t, next.Unlock())
				}
			})
		})
	}
}

func TestDetach_Rejected(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		ctx := t.Context()
		rejected := func(ctx context.Context, r locker.Report, ttl time.Duration, reason string) {
			t.Helper()
			requests := c.Stats().Requests
			token, err := r.Detach(ctx, ttl)
			require.ErrorContains(t, err, reason)
			require.Zero(t, token)
			require.True(t, r.Held())
			require.Equal(t, requests, c.Stats().Requests)
		}

		r := mustLock(t, c, "a", "v")
		rejected(ctx, r, 0, `locker: detach lock "a": TTL 0s must be positive`)
		rejected(ctx, r, -time.Second, "must be positive")
		rejected(ctx, r, 365*24*time.Hour+1, "longer than a year")
		rejected(nil, r, time.Minute, "nil context")

		rejected(ctx, must(t, c.Semaphore("s", 2).TryLock(ctx, "v")), time.Minute, "not a semaphore slot")
		rejected(ctx, must(t, c.ReadLock("r").TryLock(ctx, "v")), time.Minute, "not a read-write lock")
		rejected(ctx, must(t, c.WriteLock("w").TryLock(ctx, "v")), time.Minute, "not a read-write lock")

		ran, err := c.Once(ctx, "job", "v", time.Now(), func(ctx context.Context, _ int64) error {
			rejected(ctx, locker.ReportFromContext(ctx, "job"), time.Minute, "not the lock of a job")
			return nil
		})
		require.NoError(t, err)
		require.True(t, ran)

		for _, r := range []locker.Report{{}, c.Lock("a", "v", nil), c.Inspect("free")} {
			_, err := r.Detach(ctx, time.Minute)
			require.ErrorIs(t, err, locker.ErrNotHeld)
		}

		require.NoError(t, c.Close())
		_, err = r.Detach(ctx, time.Minute)
		require.ErrorIs(t, err, locker.ErrClosed)
	})
}

// A lost lock can't be detached, whether or not the client has noticed the loss.
func TestDetach_LostLock(t *testing.T) {
	for _, noticed := range []bool{false, true} {
		t.Run(fmt.Sprint("noticed=", noticed), func(t *testing.T) {
			behindProxy(t, func(t *testing.T, p *proxy) {
				c, other := p.newClient(t), p.newClient(t)
				r := mustLock(t, c, "a", "v")
				p.Delete("a")
				next := mustLock(t, other, "a", "next")
				if noticed {
					<-r.Done
				}

				_, err := r.Detach(t.Context(), time.Hour)
				require.ErrorIs(t, err, locker.ErrLost)

				synctest.Wait()
				require.Equal(t, next.Token, tokenOf(t, c, "a"))
				_, leases := p.Size()
				require.Equal(t, 2, leases)
			})
		})
	}
}

// An HTTP handler whose client has disconnected must not leave the lock held.
func TestDetach_CanceledContextReleases(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		ctx, cancel := context.WithCancel(t.Context())
		r := must(t, c.TryLock(ctx, "a", "v"))
		cancel()
		require.True(t, r.Held(), "the context bounds only the attempt")

		_, err := r.Detach(ctx, time.Hour)
		require.ErrorIs(t, err, context.Canceled)
		require.False(t, r.Held())

		synctest.Wait()
		require.Zero(t, tokenOf(t, c, "a"))
	})
}

// Detach cancels the callback's context, which must stop neither Detach nor the enclosing call.
func TestDetach_InCallback(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		tokens := map[string]int64{}
		detach := func(ctx context.Context, names ...string) (err error) {
			for _, name := range names {
				tokens[name], err = locker.ReportFromContext(ctx, name).Detach(ctx, time.Hour)
				if err != nil {
					return err
				}
				<-ctx.Done()
			}
			return nil
		}

		err := c.Do(t.Context(), "a", "v", func(ctx context.Context, _ int64) error { return detach(ctx, "a") })
		require.NoError(t, err)
		err = c.DoAll(t.Context(), []string{"b", "c", "d"}, "v", func(ctx context.Context, _ []int64) error {
			return detach(ctx, "b", "c")
		})
		require.NoError(t, err)

		for _, name := range []string{"a", "b", "c", "d"} {
			require.Equal(t, tokens[name], tokenOf(t, c, name), name)
		}
	})
}

// The deadline of a callback's context still applies after Detach has canceled that context.
func TestDetach_DeadlineInCallback(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c := server.NewClient()
		err := c.DoAll(t.Context(), []string{"a", "b"}, "v", func(ctx context.Context, _ []int64) error {
			server.Freeze()
			defer server.Thaw()

			began := time.Now()
			ctx, cancel := context.WithTimeout(ctx, 200*time.Millisecond)
			defer cancel()
			_, err := locker.ReportFromContext(ctx, "a").Detach(ctx, time.Hour)
			require.ErrorIs(t, err, context.DeadlineExceeded)
			require.ErrorIs(t, err, locker.ErrNoAnswer)
			require.NotErrorIs(t, err, context.Canceled)
			require.Equal(t, 200*time.Millisecond, time.Since(began))
			return nil
		})
		require.NoError(t, err)

		time.Sleep(time.Second)
		require.Zero(t, tokenOf(t, c, "a"), "a failed Detach releases the lock")
	})
}

// A number of seconds is a valid time.Duration, but far too short.
func TestDetach_TTLWithoutAUnit(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		r := mustLock(t, server.NewClient(), "a", "v")
		_, err := r.Detach(t.Context(), 600)
		require.ErrorContains(t, err, "TTL 600ns is under 100ms: pass a time.Duration")
		require.True(t, r.Held())

		_, err = r.Detach(t.Context(), 100*time.Millisecond)
		require.NoError(t, err)
	})
}

// The recipes show how an owner gets its token back.
func TestDetach_TokenFromHolder(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		client := server.NewClient()
		ctx := t.Context()
		name := "a"
		tokenFor := func(user string) (token int64, ok bool) {
			holder, err := client.Holder(ctx, name)
			if err != nil || holder.Value != user {
				return 0, false
			}
			return holder.Token, true
		}
		mustDetach(t, server.NewClient(), name, time.Hour)

		_, ok := tokenFor("someone else")
		require.False(t, ok)

		token, _ := tokenFor("detached")
		require.NoError(t, client.Release(ctx, name, token))
	})
}

func TestExtend(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		token := mustDetach(t, server.NewClient(locker.WithPrefix("app/")), "a", time.Minute)
		other := server.NewClient(locker.WithPrefix("app/"))

		for range 3 {
			time.Sleep(59 * time.Second)
			until, err := other.Extend(t.Context(), "a", token)
			require.NoError(t, err)
			require.Equal(t, 54*time.Second, time.Until(until))
		}

		time.Sleep(time.Minute - time.Millisecond)
		require.Equal(t, token, tokenOf(t, other, "a"))

		time.Sleep(2 * time.Millisecond)
		require.Zero(t, tokenOf(t, other, "a"))
	})
}

// byToken lists the calls that act on a detached lock.
var byToken = map[string]func(ctx context.Context, c locker.Client, name string, token int64) error{
	"Extend": func(ctx context.Context, c locker.Client, name string, token int64) error {
		until, err := c.Extend(ctx, name, token)
		if err != nil && !until.IsZero() {
			panic("Extend returned a time with its error")
		}
		return err
	},
	"Release": func(ctx context.Context, c locker.Client, name string, token int64) error {
		return c.Release(ctx, name, token)
	},
}

func TestByToken_NoLongerYours(t *testing.T) {
	for what, call := range byToken {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				c, other := server.NewClient(), server.NewClient()
				ctx := t.Context()
				lost := func(name string, token int64, reason string) {
					t.Helper()
					before := tokenOf(t, c, name)
					err := call(ctx, c, name, token)
					require.ErrorIs(t, err, locker.ErrLost)
					require.NotErrorIs(t, err, locker.ErrNoAnswer)
					require.ErrorContains(t, err, reason)
					require.Equal(t, before, tokenOf(t, c, name))
				}

				lost("free", 0, "expired or was released")
				lost("own", mustLock(t, c, "own", "v").Token, "not detached")
				lost("attached", mustLock(t, other, "attached", "v").Token, "not detached")
				lost("s/.slots/#0", must(t, other.Semaphore("s", 1).TryLock(ctx, "v")).Token, "not detached")

				old := mustDetach(t, other, "a", time.Minute)
				time.Sleep(61 * time.Second)
				lost("a", old, "expired or was released")

				current := mustDetach(t, other, "a", time.Minute)
				time.Sleep(59 * time.Second)
				for _, token := range []int64{old, current - 1, current + 1, 0, -1} {
					lost("a", token, "a different token")
				}
				time.Sleep(2 * time.Second)
				require.Zero(t, tokenOf(t, c, "a"), "a rejected call extended the lock")

				token := mustDetach(t, other, "a", time.Minute)
				require.NoError(t, c.Release(ctx, "a", token))
				lost("a", token, "expired or was released")
			})
		})
	}
}

func TestByToken_Errors(t *testing.T) {
	for what, call := range byToken {
		t.Run(what, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				c := server.NewClient()
				ctx := t.Context()
				token := mustDetach(t, c, "a", time.Hour)

				canceled, cancel := context.WithCancel(ctx)
				cancel()
				require.ErrorIs(t, call(canceled, c, "a", token), context.Canceled)
				require.ErrorIs(t, call(ctx, c, "", token), locker.ErrInvalidName)
				require.ErrorContains(t, call(nil, c, "a", token), "nil context")
				require.ErrorIs(t, call(ctx, locker.Client{}, "a", token), locker.ErrClosed)

				server.Freeze()
				short, cancel := context.WithTimeout(ctx, time.Second)
				defer cancel()
				for _, ctx := range []context.Context{short, ctx} {
					err := call(ctx, c, "a", token)
					require.ErrorIs(t, err, locker.ErrNoAnswer)
					require.NotErrorIs(t, err, locker.ErrLost)
				}

				server.Restart()
				server.Thaw()
				require.NoError(t, call(ctx, c, "a", token))
			})
		})
	}
}

// A user who is permitted only the lock's own key can use all three calls.
func TestDetach_WithoutPermissionForTheQueue(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		p.addUser(t, "user", "a")
		c := p.newClient(t)
		token := mustDetach(t, c, "a", time.Hour)
		p.ExpireTokens()
		time.Sleep(2 * time.Second)

		require.NoError(t, byToken["Extend"](t.Context(), c, "a", token))
		require.NoError(t, c.Release(t.Context(), "a", token))
		require.Zero(t, tokenOf(t, c, "a"))

		for _, call := range byToken {
			require.ErrorIs(t, call(t.Context(), c, "b", token), rpctypes.ErrPermissionDenied)
		}
	})
}

// While etcd is out of space, Detach fails and releases the lock, but Extend and Release work.
func TestDetach_NoSpace(t *testing.T) {
	behindProxy(t, func(t *testing.T, p *proxy) {
		c, other := p.newClient(t), p.newClient(t)
		ctx := t.Context()
		token := mustDetach(t, c, "a", time.Hour)
		r := mustLock(t, c, "b", "v")
		startLock(ctx, other, "a", "waiter")

		_, err := p.Leader().Alarm(ctx, &pb.AlarmRequest{
			Action:   pb.AlarmRequest_ACTIVATE,
			Alarm:    pb.AlarmType_NOSPACE,
			MemberID: p.Leader().ID,
		})
		require.NoError(t, err)

		_, err = r.Detach(ctx, time.Hour)
		require.ErrorIs(t, err, rpctypes.ErrNoSpace)

		require.NoError(t, byToken["Extend"](ctx, c, "a", token))
		require.NoError(t, c.Release(ctx, "a", token))
		synctest.Wait()
		require.Zero(t, tokenOf(t, c, "a"))
		require.Zero(t, tokenOf(t, c, "b"))
	})
}
