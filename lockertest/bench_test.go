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
