package top

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A rig runs top against an in-memory etcd, without a terminal.
type rig struct {
	*monitor
	t    *testing.T
	view view
}

// newRig monitors the locks that match the pattern until the test ends.
func newRig(t *testing.T, server *lockertest.Server, pattern string) *rig {
	c := new(connect.Settings).NewConn(server.NewClient())
	selection, err := state.Select(t.Context(), c, pattern)
	require.NoError(t, err)

	r := &rig{monitor: startMonitor(c, selection), t: t}
	t.Cleanup(r.stop)
	return r
}

// after draws a frame every second for d, and returns the last one.
func (r *rig) after(d time.Duration) (screen string) {
	const width, height = 100, 24
	for ; d > 0; d -= time.Second {
		synctest.Sleep(time.Second)

		frame := r.frame(&r.view, width, height)
		lines := paint(r.t, frame, width)
		screen = strings.Join(squeeze(lines), "\n")
	}

	require.Empty(r.t, r.failed)
	return screen
}

// The screen is marked stale during an outage and is correct soon afterward, however long a scan
// had to wait and whether or not it failed.
func TestMonitor_Outage(t *testing.T) {
	for _, outage := range []time.Duration{4 * time.Second, 7 * time.Second, 40 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			server := lockertest.NewServer(t)
			other := server.NewClient()
			r := newRig(t, server, "")
			require.Contains(t, r.after(2*time.Second), "|0 held")

			server.Freeze()
			r.conn.Etcd.PromptReread()
			require.Regexp(t, `^STALE for \d+s\|0 held, 0 waiting\|etcd is not responding`, r.after(outage))

			server.Restart()
			require.NoError(t, other.Lock("a", "web", nil).Err)
			require.Regexp(t, `^[\d:]+\|1 held`, r.after(4*time.Second))
		})
	}
}

func TestMonitor_StaleUntilScanned(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		r := newRig(t, server, "")
		require.NotContains(t, r.after(2*time.Second), "STALE")

		r.mirror.recordGap(false /* reopened */)
		require.Contains(t, r.frame(&r.view, 80, 24), "reloading the keys")
		require.NotContains(t, r.after(2*time.Second), "STALE")

		server.Freeze() // the watch doesn't notice this at first
		require.Contains(t, r.after(4*time.Second), "STALE")
		server.Thaw()
	})
}

func TestMonitor_FlappingWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t, lockertest.NewServer(t), "")
		for range 100 {
			r.handle(etcd.Event{})
			time.Sleep(100 * time.Millisecond)
		}
		require.LessOrEqual(t, r.mirror.status().changes, 11, "scans in 10 s")
	})
}

// If the watch reopens during a scan, it may have missed the release of a lock that it reported
// earlier, so the scan's result wins. A gap that leaves the watch open doesn't discard its events.
func TestMonitor_GapDuringScan(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := new(connect.Settings).NewConn(lockertest.NewServer(t).NewClient())
		keysAfter := func(gap etcd.Event) []string {
			m := &monitor{conn: c, mirror: mirrorOf()}
			gaps := m.mirror.beginRead()
			m.handle(put("a", "web", 201, 1))
			m.handle(gap)
			m.mirror.finishScan(keyspace(), 200, gaps, epoch)
			return keysOf(m.mirror)
		}

		require.Empty(t, keysAfter(etcd.Event{Opened: 202}))
		require.Equal(t, []string{"a"}, keysAfter(etcd.Event{}))
	})
}

func TestRestAfter(t *testing.T) {
	require.Equal(t, 200*time.Second, cooldownAfter(10*time.Second, 1_000_000), "a slow scan of a huge keyspace")
	require.Less(t, cooldownAfter(5*time.Second, 200), time.Second, "a small scan that waited out an outage")
}

func TestMonitor_Blocker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		r := newRig(t, server, "")
		r.after(time.Second)

		_, err := server.Etcd().Put(t.Context(), "a", "config")
		require.NoError(t, err)
		require.NotContains(t, r.after(2*time.Second), "config")

		ctx, cancel := context.WithCancel(t.Context())
		var waiter sync.WaitGroup
		defer waiter.Wait()
		defer cancel()
		waiter.Go(func() { server.NewClient().LockWait(ctx, "a", "web", nil) })
		shown := r.after(2 * time.Second)
		require.Regexp(t, `0 held, 1 waiting, 1 blocked(?s:.*)a\|no lease: config\|1: web \ds\|never`, shown)

		cancel()
		r.after(2 * time.Second)
		require.Empty(t, keysOf(r.mirror))
	})
}

func TestMonitor_PatternAndShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		r := newRig(t, server, "*/feed")
		require.NoError(t, server.NewClient().Lock("shop/other", "web", nil).Err)

		ctx, cancel := context.WithCancel(t.Context())
		var replicas sync.WaitGroup
		defer replicas.Wait()
		defer cancel()
		for i := range 2 {
			c := server.NewClient()
			replicas.Go(func() {
				c.Share(ctx, "shop/feed", fmt.Sprint("web-", i), 5, func(ctx context.Context, _ int, _ int64) error {
					<-ctx.Done()
					return nil
				})
			})
		}

		shown := r.after(10 * time.Second)
		require.Regexp(t, `^[\d:]+\|5 held, 0 waiting.*\n.*\nshop/feed\|5/5, 2 replicas\|>?\d+s\|\ds ago$`, shown)
	})
}

// A row with more leases than one round may read still has all of them checked.
func TestLeaseTable_TakesTurns(t *testing.T) {
	var table leaseTable
	var ids []int64
	for id := range int64(2*maxLeases + 1) {
		ids = append(ids, id+1)
	}
	table.setIDs(ids, ids)

	for range 3 {
		batch := table.nextBatch()
		read := lifetimes{}
		require.Len(t, batch, maxLeases)
		for _, id := range batch {
			read[id] = renewedAgo(1)
		}
		table.store(batch, read, nil, epoch)
	}

	all, _, _ := table.load()
	require.Len(t, all, len(ids))
}

// An unresponsive holder is found even if its row is off the screen, at a bounded cost.
func TestMonitor_UnresponsiveOffScreen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		etcd := server.Etcd()
		hold := func(name string, ttl int64) {
			lease, err := etcd.Grant(t.Context(), ttl) // never renewed
			require.NoError(t, err)
			_, err = etcd.Put(t.Context(), name, "web", clientv3.WithLease(lease.ID))
			require.NoError(t, err)
		}
		for i := range 100 {
			hold(fmt.Sprint("healthy-", i), 3600)
		}
		hold("dead", 60)

		r := newRig(t, server, "")
		require.NotContains(t, r.after(20*time.Second), "dead")
		require.Len(t, r.leases.nextBatch(), 22+maxOffScreen) // 22 rows fit below the two header lines

		shown := r.after(24 * time.Second)
		require.Regexp(t, `^[\d:]+\|101 held, 0 waiting\|1 unresponsive\|.*\n.*\ndead\|web\|.*unresponsive`, shown)

		r.view.scroll(toEnd)
		for range 10 {
			require.Contains(t, r.after(time.Second), "|1 unresponsive|")
		}
		require.NotContains(t, r.after(10*time.Second), "unresponsive")
	})
}

func TestMonitor_Detached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		r := newRig(t, server, "")
		c := server.NewClient()
		token, err := c.Lock("doc", "alice", nil).Detach(t.Context(), time.Minute)
		require.NoError(t, err)
		require.Regexp(t, `\ndoc\|detached: alice\|>?\d+s\|expires in 1\ds$`, r.after(45*time.Second))

		_, err = c.Extend(t.Context(), "doc", token)
		require.NoError(t, err)
		require.Regexp(t, `\|expires in 5\ds$`, r.after(4*time.Second))
	})
}
