package syncutil

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestGroup_StartsNothingAfterWait(t *testing.T) {
	for range 1000 {
		var g Group
		var waited atomic.Bool
		var callers sync.WaitGroup
		for range 4 {
			callers.Go(func() {
				g.Go(func() {
					if waited.Load() {
						t.Error("a goroutine ran after Wait returned")
					}
				})
			})
		}

		g.Wait()
		waited.Store(true)
		callers.Wait()
	}
}

func TestForEach_CallsForEveryItemWithinTheLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var running, called atomic.Int64
		start := time.Now()

		ForEach(make([]struct{}, 10), 3, func(struct{}) {
			concurrent := running.Add(1)
			if concurrent > 3 {
				t.Error("more concurrent calls than the limit")
			}
			time.Sleep(time.Second)
			running.Add(-1)
			called.Add(1)
		})

		require.EqualValues(t, 10, called.Load())
		require.Equal(t, 4*time.Second, time.Since(start))
	})
}

func TestNotify_DoesNotBlock(t *testing.T) {
	c := make(chan struct{}, 1)
	Notify(c)
	Notify(c)
	require.Len(t, c, 1)
}

func TestSleep_ReturnsWhenTheContextIsDone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		start := time.Now()
		Sleep(ctx, time.Minute)
		require.Equal(t, time.Second, time.Since(start))
		require.True(t, Closed(ctx.Done()))
	})
}
