package queue

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// The test starts just after a watch has reported that the entry was deleted at revision 20.
func TestRemoval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := removal{revision: 20, seen: time.Now()}
		lock := NewMirror("lock", false /* prefix */)
		require.Zero(t, r.remaining(&lock), "no watch")

		lock.watch = &openWatch{openedAt: 20}
		require.Zero(t, r.remaining(&lock), "the watch on the lock was opened too late")

		lock.watch.openedAt = 19
		require.Equal(t, maxHandoffGap, r.remaining(&lock))
		require.Zero(t, removal{}.remaining(&lock))

		require.True(t, r.isHandoff(putEvent("lock", 20).KV))
		require.False(t, r.isHandoff(putEvent("lock", 19).KV), "the lock predates the deletion")
		require.True(t, removal{}.isHandoff(putEvent("lock", 19).KV), "a read sees both halves together")

		lock.Changed(deleteEvent("lock", 19))
		require.Equal(t, maxHandoffGap, r.remaining(&lock))

		lock.Changed(deleteEvent("lock", 21))
		require.Zero(t, r.remaining(&lock), "the watch on the lock is already past the commit")

		r.revision = 22
		time.Sleep(maxHandoffGap)
		require.Zero(t, r.remaining(&lock))
	})
}
