package guarantees

import (
	"context"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

func TestSemaphore(t *testing.T) {
	t.Parallel()
	const slots = 3
	const clients, goroutines, turns = 6, 2, 15 // goroutines per client, and turns per goroutine
	name := etcdtest.NewName()
	var holding [slots]sync.Mutex
	var last [slots]int64 // the highest token of each slot so far; guarded by holding
	work := func(_ context.Context, slot int, token int64) error {
		if !assert.True(t, holding[slot].TryLock(), "two holders") {
			return nil
		}
		defer holding[slot].Unlock()

		assert.Greater(t, token, last[slot])
		last[slot] = token
		return nil
	}

	var running sync.WaitGroup
	began := time.Now()
	for range clients {
		s := newClient(t, machines, 5, 15).Semaphore(name, slots)
		for range goroutines {
			running.Go(func() {
				for range turns {
					assert.NoError(t, s.Do(t.Context(), "value", work))
				}
			})
		}
	}
	running.Wait()
	t.Logf("%d turns in %v", clients*goroutines*turns, time.Since(began))

	left, err := newClient(t, machines, 5, 15).Holders(t.Context(), name)
	require.NoError(t, err)
	require.Empty(t, left)
}
