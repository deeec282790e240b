package syncutil

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// Add never blocks. Values arrive in order, and each one reports how many were dropped before it.
func TestFeed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		unblock := make(chan struct{})
		next := 0 // the value that follows the last one received
		dropped := 0
		f := NewFeed(t.Context(), func(v, missed int) {
			<-unblock
			dropped += missed
			require.Equal(t, next+missed, v)
			next = v + 1
		})

		f.Add(0)
		synctest.Wait() // the callback is now blocked on 0
		for v := range maxPending + 5 {
			f.Add(v + 1)
		}
		require.EqualValues(t, 5, f.Missed())

		close(unblock)
		synctest.Wait()
		require.Equal(t, maxPending+1, next)

		f.Add(maxPending + 6)
		f.Add(maxPending + 7)
		synctest.Wait()
		require.Equal(t, maxPending+8, next)
		require.Equal(t, 5, dropped)
	})
}

// Group.Wait waits for all buffered values, and the callback is never called afterward.
func TestWithFeeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tasks Group
		passed := 0
		f := NewFeed(WithFeeds(t.Context(), &tasks), func(int, int) {
			time.Sleep(time.Second)
			passed++
		})

		for v := range 5 {
			f.Add(v)
		}
		tasks.Wait()
		require.Equal(t, 5, passed)

		f.Add(5)
		synctest.Sleep(time.Second) // long enough for a callback to count itself
		require.Equal(t, 5, passed)
	})
}
