package syncutil

import (
	"context"
	"io"
	"runtime"
	"slices"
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

// If this test fails with a new release of Go, PropagatedCause needs another way to wait.
func TestPropagatedCause(t *testing.T) {
	for range 20 {
		ctx, cancel := context.WithCancelCause(t.Context())
		var children []context.Context
		for range 5000 {
			child, cancelChild := context.WithCancel(ctx)
			defer cancelChild()
			children = append(children, child)
		}
		require.NoError(t, PropagatedCause(ctx))

		var canceling sync.WaitGroup
		canceling.Go(func() { cancel(io.EOF) })
		for ctx.Err() == nil {
			runtime.Gosched() // a goroutine that blocks would wake too late
		}

		cause := PropagatedCause(ctx)
		anyLive := slices.ContainsFunc(children, func(child context.Context) bool { return child.Err() == nil })
		canceling.Wait()
		require.Equal(t, io.EOF, cause)
		require.False(t, anyLive, "a child isn't canceled yet")
	}
}

// A laggingContext has yet to cancel its children.
type laggingContext struct{ context.Context }

func (laggingContext) Value(any) any                       { return nil }
func (laggingContext) AfterFunc(func()) (stop func() bool) { return func() bool { return true } }

// If the parent's cancellation is what closes the channel, the parent's cause wins.
func TestUntil_ParentIsFirst(t *testing.T) {
	signaled, signal := context.WithCancel(t.Context())
	held, release := context.WithCancelCause(t.Context())
	ctx, cancel := Until(laggingContext{signaled}, held.Done(), func() error { return context.Cause(held) })
	defer cancel()

	signal()
	release(io.EOF)
	<-ctx.Done()
	require.Equal(t, context.Canceled, context.Cause(ctx))
}
