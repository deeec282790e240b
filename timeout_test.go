package locker_test

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// keysOf returns the keys that have the given value. A door's value and a semaphore's queue entry
// have a prefix, so it compares only the end.
func keysOf(t *testing.T, etcd *clientv3.Client, value string) (keys []string) {
	t.Helper()
	resp, err := etcd.Get(t.Context(), "", clientv3.WithPrefix())
	require.NoError(t, err)
	for _, kv := range resp.Kvs {
		if strings.HasSuffix(string(kv.Value), value) {
			keys = append(keys, string(kv.Key))
		}
	}
	return keys
}

// quitters are the blocking calls. Each waits for the lock "a" with the value "quitter", behind one
// of the acquirers.
var quitters = []struct {
	name, behind string
	wait         func(context.Context, locker.Client) error
}{
	{"Do", "lock", func(ctx context.Context, c locker.Client) error { return c.Do(ctx, "a", "quitter", noWork) }},
	{"DoAll", "lock", func(ctx context.Context, c locker.Client) error {
		return c.DoAll(ctx, []string{"0", "a", "b"}, "quitter", func(context.Context, []int64) error { return nil })
	}},
	{"Semaphore", "slot", func(ctx context.Context, c locker.Client) error {
		return c.Semaphore("a", 1).Do(ctx, "quitter", func(context.Context, int, int64) error { return nil })
	}},
	{"WriteLock", "reader", func(ctx context.Context, c locker.Client) error { return c.WriteLock("a").Do(ctx, "quitter", noWork) }},
	{"WriteLock", "writer", func(ctx context.Context, c locker.Client) error { return c.WriteLock("a").Do(ctx, "quitter", noWork) }},
	{"ReadLock", "writer", func(ctx context.Context, c locker.Client) error { return c.ReadLock("a").Do(ctx, "quitter", noWork) }},
}

// A wait that has timed out leaves no key, so the program can exit without closing the client. That
// holds wherever the deadline falls: while the client joins the queue, or around a handoff to it.
func TestTimeout_LeavesNoKey(t *testing.T) {
	const release = time.Second
	for _, q := range quitters {
		for _, ahead := range []int{0, 1} {
			t.Run(fmt.Sprintf("%s behind %s and %d waiters", q.name, q.behind, ahead), func(t *testing.T) {
				t.Parallel()
				for _, from := range []time.Duration{roundTrip, release - 2*roundTrip} {
					for limit := from + roundTrip/4; limit < from+6*roundTrip; limit += roundTrip / 2 {
						synctest.Test(t, func(t *testing.T) {
							server := lockertest.NewServer(t)
							held := must(t, acquirers[q.behind](t.Context(), server.NewClient()))
							for range ahead {
								c := server.NewClient()
								wait := acquirers[strings.Replace(q.behind, "reader", "writer", 1)]
								start(func() locker.Report { return wait(t.Context(), c) })
							}
							c, etcd := newDistantClient(t, server), server.Etcd()
							time.AfterFunc(release, func() { held.Unlock() })
							began := time.Now()
							if err := q.wait(t.Context(), c.WaitAtMost(limit)); err != nil {
								require.ErrorIs(t, err, context.DeadlineExceeded)
								require.Less(t, time.Since(began), limit+6*roundTrip)
							}
							require.Empty(t, keysOf(t, etcd, "quitter"), "after a wait of %v", limit)
							time.Sleep(2 * release)
						})
					}
				}
			})
		}
	}
}

// A lock that the client acquires just after its caller has timed out is released before the call
// returns.
func TestTimeout_AcquiredTooLate(t *testing.T) {
	for _, q := range quitters {
		t.Run(q.name, func(t *testing.T) {
			simulate(t, func(t *testing.T, server *lockertest.Server) {
				c, etcd := newDistantClient(t, server), server.Etcd()
				require.ErrorIs(t, q.wait(t.Context(), c.WaitAtMost(roundTrip*3/4)), context.DeadlineExceeded)
				require.Empty(t, keysOf(t, etcd, "quitter"))
			})
		})
	}
}

// A wait overruns its limit only to leave the queue, and only if etcd may still respond.
func TestTimeout_Overrun(t *testing.T) {
	const limit = 4 * time.Second
	for _, q := range quitters {
		if q.name == "DoAll" { // takes the client's timeout to release its earlier locks
			continue
		}
		for _, test := range []struct {
			name    string
			freeze  time.Duration // after the call begins
			overrun time.Duration
		}{
			{"etcd hangs before the call", 0, 0},
			{"etcd hangs early in the wait", time.Second / 2, 0},
			{"etcd hangs just before the limit", limit - time.Millisecond, 250 * time.Millisecond},
		} {
			t.Run(fmt.Sprintf("%s behind %s, %s", q.name, q.behind, test.name), func(t *testing.T) {
				simulate(t, func(t *testing.T, server *lockertest.Server) {
					must(t, acquirers[q.behind](t.Context(), server.NewClient()))
					c := server.NewClient()
					time.AfterFunc(test.freeze, server.Freeze)
					synctest.Wait()
					began := time.Now()
					require.ErrorIs(t, q.wait(t.Context(), c.WaitAtMost(limit)), context.DeadlineExceeded)
					require.Equal(t, limit+test.overrun, time.Since(began))
				})
			})
		}
	}
}

// A client keeps its queue entry for its other waiters, so a wait that times out doesn't wait for
// the entry to go.
func TestTimeout_OtherWaiterInTheClient(t *testing.T) {
	for _, name := range []string{"lock", "slot"} {
		for _, joins := range []time.Duration{0, time.Second + roundTrip/4} {
			t.Run(fmt.Sprint(name, " ", joins), func(t *testing.T) {
				simulate(t, func(t *testing.T, server *lockertest.Server) {
					wait, c := acquirers[name], newDistantClient(t, server)
					held := must(t, wait(t.Context(), server.NewClient()))
					other := start(func() locker.Report { time.Sleep(joins); return wait(t.Context(), c) })
					began := time.Now()
					requireDenied(t, wait(t.Context(), c.WaitAtMost(time.Second)).Err)
					require.Equal(t, max(time.Second, joins), time.Since(began))
					require.NoError(t, held.Unlock())
					must(t, <-other)
				})
			})
		}
	}
}

// A wait that fails with an error leaves the queue before it returns too.
func TestFailedWait_LeavesNoKey(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		c, etcd := newDistantClient(t, server), server.Etcd()
		must(t, acquirers["slot"](t.Context(), server.NewClient()))
		time.AfterFunc(time.Second, func() { etcd.Put(t.Context(), "a/.slots/#0", "another program's data") })
		require.ErrorContains(t, c.Semaphore("a", 1).LockWait(t.Context(), "quitter").Err, "in use by another program")
		require.Empty(t, keysOf(t, etcd, "quitter"))
	})
}
