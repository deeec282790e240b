package simulation

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
)

// readTime is how long the readers in this file hold the lock.
const readTime = 20 * time.Millisecond

// workFor returns a callback that takes the time d.
func workFor(d time.Duration) func(context.Context, int64) error {
	return func(context.Context, int64) error {
		time.Sleep(d)
		return nil
	}
}

// A fleet's blocked readers start together, so the writer behind them doesn't wait long.
func TestReaders_StartTogether(t *testing.T) {
	api{wait: time.Minute}.run(t, 0, func(a *api) {
		t, ctx := a.t, a.t.Context()
		clients := a.connect(102, apiRoundTrip)
		holder, writer, readers := clients[0], clients[1], clients[2:]
		held := holder.WriteLock("catalog").Lock(ctx, "holder")
		require.True(t, held.Held())

		var running sync.WaitGroup
		enqueue := func(lock locker.RWLock, started *time.Time) {
			running.Go(func() {
				assert.NoError(t, lock.Do(ctx, "v", func(context.Context, int64) error {
					*started = time.Now()
					time.Sleep(readTime)
					return nil
				}))
			})
		}

		reads := make([]time.Time, len(readers))
		for i, c := range readers {
			enqueue(c.ReadLock("catalog"), &reads[i])
		}
		time.Sleep(time.Second)
		var write time.Time
		enqueue(writer.WriteLock("catalog"), &write)
		time.Sleep(time.Second)

		released := time.Now()
		require.NoError(t, held.Unlock())
		running.Wait()

		lastRead := slices.MaxFunc(reads, time.Time.Compare)
		t.Logf("the last reader started after %v, and the writer after %v", lastRead.Sub(released), write.Sub(released))
		assert.LessOrEqual(t, lastRead.Sub(released), 80*time.Millisecond)
		assert.WithinRange(t, write, lastRead.Add(readTime), released.Add(160*time.Millisecond))
	})
}

// A fleet that takes the read lock for every request serves them all, although a writer holds the
// lock for almost a third of the time.
func TestReaders_BesideWrites(t *testing.T) {
	const (
		readsPerSecond = 250
		writeTime      = 300 * time.Millisecond
		period         = 10 * time.Second
	)
	api{wait: time.Second}.run(t, 0, func(a *api) {
		t, ctx := a.t, a.t.Context()
		replicas := a.connect(50, apiRoundTrip)
		random := a.net.Rand("calls")

		var running sync.WaitGroup
		var failedReads, failedWrites atomic.Int64
		start := func(lock locker.RWLock, value string, work time.Duration, failed *atomic.Int64) {
			running.Go(func() {
				if err := lock.Do(ctx, value, workFor(work)); err != nil {
					failed.Add(1)
				}
			})
		}

		nextWrite := time.Now()
		for i, until := 0, time.Now().Add(period); time.Now().Before(until); i++ {
			value := fmt.Sprint(i)
			start(pick(random, replicas...).ReadLock("catalog"), value, readTime, &failedReads)
			if time.Now().After(nextWrite) {
				start(pick(random, replicas...).WriteLock("catalog"), value, writeTime, &failedWrites)
				nextWrite = nextWrite.Add(time.Second)
			}

			gap := random.ExpFloat64() / readsPerSecond
			time.Sleep(time.Duration(gap * float64(time.Second)))
		}

		running.Wait()
		assert.Zero(t, failedReads.Load(), "failed reads")
		assert.Zero(t, failedWrites.Load(), "failed writes")
	})
}
