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
		held := holder.WriteLock("catalog").TryLock(ctx, "holder")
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

// startReads calls read at random times, at the given rate per second, until the time d has passed.
// Each call has its own goroutine in running, and gets a random replica and the call's number.
func (a *api) startReads(
	running *sync.WaitGroup, replicas []locker.Client, rate float64, d time.Duration,
	read func(lock locker.RWLock, number int),
) {
	random := a.net.Rand("reads", d)
	for i, until := 0, time.Now().Add(d); time.Now().Before(until); i++ {
		lock := pick(random, replicas...).ReadLock("catalog")
		running.Go(func() { read(lock, i) })

		gap := random.ExpFloat64() / rate
		time.Sleep(time.Duration(gap * float64(time.Second)))
	}
}

// After a long write, each replica's oldest reader is about to time out, or to hang up. The readers
// that have time left still succeed, even if no new one arrives to make an attempt for them.
func TestReaders_AfterALongWrite(t *testing.T) {
	const (
		writeTime  = 2500 * time.Millisecond
		enoughTime = 300 * time.Millisecond
		near, far  = 8 * time.Millisecond, 30 * time.Millisecond
	)
	for name, c := range map[string]struct {
		replicas       int
		readsPerSecond int // per replica
		roundTrip      time.Duration
		runs           int
		valuePerCall   bool
		hangUp         bool          // callers cancel their context instead of having a deadline
		trafficAfter   time.Duration // how long new reads keep arriving after the write
	}{
		"one value":        {replicas: 3, readsPerSecond: 100, roundTrip: far, runs: 10},
		"a value per call": {replicas: 3, readsPerSecond: 100, roundTrip: far, runs: 10, valuePerCall: true},
		"one replica":      {replicas: 1, readsPerSecond: 100, roundTrip: far, runs: 10, valuePerCall: true},

		"hang-ups, and more traffic": {
			replicas: 1, readsPerSecond: 100, roundTrip: far, runs: 10, hangUp: true, trafficAfter: time.Second,
		},
		"hang-ups in busy replicas": {replicas: 3, readsPerSecond: 500, roundTrip: near, runs: 3, hangUp: true},
		"hang-ups in many replicas": {replicas: 10, readsPerSecond: 100, roundTrip: far, runs: 3, hangUp: true},
	} {
		t.Run(name, func(t *testing.T) {
			var reads, failed atomic.Int64 // of those that wait for the write, and have enoughTime left
			for run := range c.runs {
				api{wait: time.Second, unlimited: c.hangUp}.run(t, run, func(a *api) {
					t := a.t
					replicas := a.connect(c.replicas, c.roundTrip)
					held := a.connect(1, c.roundTrip)[0].WriteLock("catalog").TryLock(t.Context(), "migration")
					require.True(t, held.Held())
					writeEnd := time.Now().Add(writeTime)

					var running sync.WaitGroup
					running.Go(func() {
						time.Sleep(writeTime)
						assert.NoError(t, held.Unlock())
					})

					rate := float64(c.replicas * c.readsPerSecond)
					a.startReads(&running, replicas, rate, writeTime+c.trafficAfter, func(lock locker.RWLock, number int) {
						value := "v"
						if c.valuePerCall {
							value = fmt.Sprint(number)
						}

						ctx, cancel := context.WithCancel(context.Background())
						defer cancel()
						if c.hangUp {
							defer time.AfterFunc(a.wait, cancel).Stop()
						}

						timeLeft := time.Now().Add(a.wait).Sub(writeEnd)
						err := lock.Do(ctx, value, workFor(readTime))
						if timeLeft < enoughTime || timeLeft > a.wait {
							return
						}
						reads.Add(1)
						if err != nil {
							failed.Add(1)
						}
					})
					running.Wait()
				})
			}

			t.Logf("%d of %d reads failed", failed.Load(), reads.Load())
			require.Positive(t, reads.Load())
			require.LessOrEqual(t, failed.Load(), reads.Load()/100)
		})
	}
}

// A patient reader joins another client's reader ahead of the next write, although its own client's
// readers keep arriving with too little time for an attempt.
func TestReaders_BesideShortLimits(t *testing.T) {
	const (
		readsPerSecond = 100
		roundTrip      = 30 * time.Millisecond
		writeTime      = 1500 * time.Millisecond
	)
	for run := range 40 {
		limit := time.Duration(2+run%5) * roundTrip
		api{wait: time.Minute}.run(t, run, func(a *api) {
			t, ctx := a.t, a.t.Context()
			clients := a.connect(3, roundTrip)
			holder, writer, replica := clients[0], clients[1], clients[2]
			ahead := a.connect(1, 2*roundTrip)[0] // keeps the door for long enough to be joined
			held := holder.WriteLock("catalog").TryLock(ctx, "holder")
			require.True(t, held.Held())

			var running sync.WaitGroup
			enqueue := func(lock locker.RWLock, work func()) {
				running.Go(func() {
					assert.NoError(t, lock.Do(ctx, "v", func(context.Context, int64) error {
						work()
						return nil
					}))
				})
				time.Sleep(time.Second)
			}

			var wasRead atomic.Bool
			enqueue(ahead.ReadLock("catalog"), func() { time.Sleep(readTime) })
			enqueue(writer.WriteLock("catalog"), func() { assert.True(t, wasRead.Load(), "with a limit of %v", limit) })
			enqueue(replica.ReadLock("catalog"), func() { wasRead.Store(true) })

			running.Go(func() {
				time.Sleep(writeTime)
				assert.NoError(t, held.Unlock())
			})
			hurried := []locker.Client{replica.WaitAtMost(limit)}
			a.startReads(&running, hurried, readsPerSecond, writeTime, func(lock locker.RWLock, number int) {
				lock.Do(ctx, fmt.Sprint(number), workFor(readTime)) // most of these time out
			})
			running.Wait()
		})
	}
}

// A busy fleet stops writing to etcd during a long write, whether or not its readers wait.
func TestReaders_DuringALongWrite(t *testing.T) {
	const (
		replicas       = 10
		readsPerSecond = 150 * replicas
		roundTrip      = 3 * time.Millisecond
		onset          = 1500 * time.Millisecond // of the write
		period         = 2 * time.Second
	)
	ctx := context.Background() // with the overlay, t.Context can't have this many children
	for method, read := range map[string]func(locker.RWLock, int){
		"Do":    func(l locker.RWLock, _ int) { l.Do(ctx, "v", workFor(readTime)) },
		"TryDo": func(l locker.RWLock, _ int) { l.TryDo(ctx, "v", workFor(readTime)) },
	} {
		t.Run(method, func(t *testing.T) {
			api{wait: time.Second}.run(t, 0, func(a *api) {
				t := a.t
				clients := a.connect(1+replicas, roundTrip)
				writer := clients[0]

				var running sync.WaitGroup
				defer running.Wait()
				running.Go(func() {
					const margin = time.Second // for the writer to get the lock
					a.startReads(&running, clients[1:], readsPerSecond, 2*period+onset+margin, read)
				})

				// A fencing token is a revision, so two of them show how many lie in between.
				revisionsPerSecond := func() float64 {
					first := writer.TryLock(ctx, fmt.Sprint(time.Now()), "v")
					time.Sleep(period)
					last := writer.TryLock(ctx, fmt.Sprint(time.Now()), "v")
					require.True(t, first.Held() && last.Held())
					return float64(last.Token-first.Token-1) / period.Seconds()
				}

				before := revisionsPerSecond()
				held := writer.WriteLock("catalog").LockWait(ctx, "migration")
				require.NoError(t, held.Err)
				time.Sleep(onset)
				during := revisionsPerSecond()
				require.NoError(t, held.Unlock())

				t.Logf("%.0f revisions per second before the write, and %.0f during it", before, during)
				require.Positive(t, before)
				require.LessOrEqual(t, during, 20.0)
			})
		})
	}
}
