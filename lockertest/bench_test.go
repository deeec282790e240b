package lockertest_test

import (
	"context"
	"fmt"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// BenchmarkPair acquires and releases a free lock. The in-memory server is fast enough to show the
// cost of the client's own work, such as listening on a quit channel.
func BenchmarkPair(b *testing.B) {
	c := lockertest.New(b)
	lock := func(quit chan bool) locker.Report { return c.Lock("name", "1", quit) }
	lockWait := func(quit chan bool) locker.Report { return c.LockWait(b.Context(), "name", "1", quit) }

	// Another lock keeps this channel's listener running.
	shared := make(chan bool)
	require.NoError(b, c.Lock("other", "1", shared).Err)

	for method, acquire := range map[string]func(chan bool) locker.Report{"Lock": lock, "LockWait": lockWait} {
		for kind, quit := range map[string]chan bool{"nil": nil, "own": make(chan bool), "shared": shared} {
			b.Run(method+"/quit="+kind, func(b *testing.B) {
				b.ReportAllocs()
				for b.Loop() {
					require.NoError(b, acquire(quit).Err)
					require.NoError(b, c.Unlock("name", quit))
				}
			})
		}
	}

	b.Run("Do", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			require.NoError(b, c.Do(b.Context(), "name", "1", func(context.Context, int64) error { return nil }))
		}
	})
}

// BenchmarkTryLock acquires and releases each kind of lock, and then tries it while the same client
// holds it. Only a writer needs a request to find that out.
func BenchmarkTryLock(b *testing.B) {
	c := lockertest.New(b)
	for kind, try := range map[string]func(context.Context, string) locker.Report{
		"plain":  func(ctx context.Context, value string) locker.Report { return c.TryLock(ctx, "name", value) },
		"slot":   c.Semaphore("name", 1).TryLock,
		"writer": c.WriteLock("name").TryLock,
	} {
		b.Run(kind+"/free", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				require.NoError(b, try(b.Context(), "1").Unlock())
			}
		})

		b.Run(kind+"/held", func(b *testing.B) {
			held := try(b.Context(), "1")
			b.ReportAllocs()
			for b.Loop() {
				if try(b.Context(), "2").Msg != locker.Fail {
					b.Fatal("the lock has two holders")
				}
			}
			require.NoError(b, held.Unlock())
		})
	}
}

// BenchmarkDrain lets each holder release its lock on a client whose context is canceled. The cost
// per name should be about the same at both sizes.
func BenchmarkDrain(b *testing.B) {
	for _, n := range []int{1000, 10_000} {
		b.Run(fmt.Sprint("names=", n), func(b *testing.B) {
			etcd := lockertest.NewServer(b).Etcd()
			for b.Loop() {
				b.StopTimer()
				ctx, cancel := context.WithCancel(b.Context())
				c, err := locker.NewFromClient(ctx, etcd, 60)
				require.NoError(b, err)

				var holders sync.WaitGroup
				for i := range n {
					r := c.Lock(fmt.Sprint("orders/", i), "1", nil)
					require.NoError(b, r.Err)
					holders.Go(func() {
						<-r.Done
						r.Unlock()
					})
				}
				b.StartTimer()

				cancel()
				holders.Wait()
				require.NoError(b, c.Close())
			}

			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/name")
		})
	}
}

// BenchmarkClose closes a client that holds many locks.
func BenchmarkClose(b *testing.B) {
	for _, n := range []int{1, 10_000} {
		b.Run(fmt.Sprint("names=", n), func(b *testing.B) {
			etcd := lockertest.NewServer(b).Etcd()
			b.ReportAllocs()
			for b.Loop() {
				b.StopTimer()
				c, err := locker.NewFromClient(b.Context(), etcd, 60)
				require.NoError(b, err)
				for i := range n {
					require.NoError(b, c.Lock(fmt.Sprint("orders/", i), "1", nil).Err)
				}
				b.StartTimer()

				require.NoError(b, c.Close())
			}
		})
	}
}

// BenchmarkManyNames acquires and releases many locks while a second client follows each of them.
// The cost per name should be about the same at both sizes. If it grows with the number of names,
// something scans all keys or all watches.
func BenchmarkManyNames(b *testing.B) {
	for _, n := range []int{1000, 10_000} {
		b.Run(fmt.Sprint("names=", n), func(b *testing.B) {
			names := make([]string, n)
			for i := range names {
				names[i] = fmt.Sprint("orders/", i)
			}
			server := lockertest.NewServer(b)
			holder := server.NewClient()
			followAll(b, server.NewClient(), names)

			for b.Loop() {
				err := holder.DoAll(b.Context(), names, "1", func(context.Context, []int64) error { return nil })
				require.NoError(b, err)
			}

			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/name")
		})
	}
}

// followAll follows the locks until the benchmark ends. It blocks until each was reported once.
func followAll(b *testing.B, client locker.Client, names []string) {
	var starting, following sync.WaitGroup
	b.Cleanup(following.Wait)

	starting.Add(len(names))
	for _, name := range names {
		following.Go(func() {
			started := sync.OnceFunc(starting.Done)
			defer started()

			err := client.Follow(b.Context(), name, func(locker.Holder) error {
				started()
				return nil
			})
			if b.Context().Err() == nil {
				b.Error(err)
			}
		})
	}
	starting.Wait()
}
