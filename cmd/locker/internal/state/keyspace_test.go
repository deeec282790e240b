package state

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/lockertest"
)

var testConnection = &connect.Settings{Timeout: cli.Duration(5 * time.Second)}

// The keys show the same locks as the library, which leaves out plain keys.
func TestKeyspace_Holders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		etcd := server.Etcd()
		var waiting sync.WaitGroup
		for i := range 12 {
			c, value := server.NewClient(), fmt.Sprint("client ", i)
			for _, name := range []string{"a", "a/b", "b"} {
				waiting.Go(func() { c.LockWait(t.Context(), name, value, nil) })
			}
			waiting.Go(func() { c.Semaphore("a/s", 11).LockWait(t.Context(), value) })
			waiting.Go(func() { c.ReadLock("a/rw").LockWait(t.Context(), value) })
			waiting.Go(func() { c.WriteLock("a/rw").LockWait(t.Context(), value) })
			synctest.Wait()
		}
		c := server.NewClient()
		for _, prefix := range []string{"", "a", "a/", "a/s", "a/b", "c"} {
			want, err := c.Holders(t.Context(), prefix)
			require.NoError(t, err)
			for i := range want {
				want[i].LeaseID = ""
				for j := range want[i].Waiters {
					want[i].Waiters[j].LeaseID = ""
				}
			}
			k, err := ReadAll(&connect.Conn{Settings: testConnection, Etcd: etcd}, prefix)
			require.NoError(t, err)
			require.Equal(t, want, k.Holders(), prefix)
		}
		server.Freeze() // ends the waits
		waiting.Wait()
		server.Thaw()
	})
}

// A list that is longer than a page is complete.
func TestKeyspace_Pages(t *testing.T) {
	server := lockertest.NewServer(t)
	etcd := server.Etcd()
	for _, n := range []int{firstPage, firstPage + 1} {
		for i := range n {
			_, err := etcd.Put(t.Context(), fmt.Sprintf("%d/%d", n, i), "")
			require.NoError(t, err)
		}
		k, err := ReadAll(&connect.Conn{Settings: testConnection, Etcd: etcd}, fmt.Sprint(n, "/"))
		require.NoError(t, err)
		require.Len(t, k.KVs, n)
	}
}

// A plain key is a lock only if clients wait for it, or if its name was given. The key of a job is
// none.
func TestKeyspace_Plain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		etcd := server.Etcd()
		for key, value := range map[string]string{"p": "by hand", "p/other": "of another program", "p/job/.once": "2026-05-01T00:00:00Z", "p/no-job/.once": "x"} {
			_, err := etcd.Put(t.Context(), key, value)
			require.NoError(t, err)
		}
		names := func(prefix string) string {
			k, err := ReadAll(&connect.Conn{Settings: testConnection, Etcd: etcd}, prefix)
			require.NoError(t, err)
			var all []string
			for _, h := range k.Holders() {
				all = append(all, h.Name+" "+h.Value)
			}
			for _, r := range k.FinishedRuns() {
				all = append(all, r.Job+" "+job.ShowTick(r.Tick.UTC()))
			}
			return strings.Join(all, ", ")
		}
		require.NotContains(t, names(""), "by hand")
		require.Contains(t, names("p"), "p by hand, p/job 2026-05-01")
		c := server.NewClient()
		var waiting sync.WaitGroup
		waiting.Go(func() { c.LockWait(t.Context(), "p/other", "waiter", nil) })
		synctest.Wait()
		require.Contains(t, names("p/o"), "p/other of another program")
		_, err := etcd.Delete(t.Context(), "p/other")
		require.NoError(t, err)
		waiting.Wait()
		require.Contains(t, names("p/o"), "p/other waiter")
	})
}
