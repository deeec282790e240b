package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
)

func throughputRounds() int           { return fullOrQuick(11, 1) }
func throughputWindow() time.Duration { return fullOrQuick(500*time.Millisecond, 80*time.Millisecond) }

// pairs measures uncontended throughput.
func pairs(ctx context.Context, peers []peer) error {
	// Nothing is retried without contention, so keep one peer for each library and server.
	peers = slices.CompactFunc(slices.Clone(peers), func(a, b peer) bool {
		return a.library == b.library && a.server.Name == b.server.Name
	})

	t := table{
		title: "Uncontended throughput, in acquire/release pairs per second (higher is better)",
		note: fmt.Sprintf("The goroutines share one client, and each uses a different lock, so the retry interval doesn't apply. Median of %d × %v.",
			throughputRounds(), throughputWindow()),
		peers:     peers,
		omitRetry: true,
	}
	for _, n := range []int{1, 16, maxGoroutines} {
		rates, err := throughput(ctx, peers, load{clients: 1, goroutines: n}, func(p peer, c *client, i int) lock {
			return c.newLock(p.key(fmt.Sprint("pairs/", i)))
		})
		if err != nil {
			return fmt.Errorf("throughput: %w", err)
		}
		t.add(count(n, "goroutine"), "%.0f", rates)
	}
	t.print()
	return nil
}

// reads measures the throughput of a shared lock. It covers both one client and many, because
// readers that share a locker client can usually skip the request to etcd.
func reads(ctx context.Context, peers []peer) error {
	const (
		readers = 16
		hold    = time.Millisecond
	)
	peers = filter(peers, func(p peer) bool { return p.shared })

	t := table{
		title: "Shared-lock throughput, in acquire/release pairs per second (higher is better)",
		note: fmt.Sprintf("%d goroutines hold the same read lock for %v at a time, with no writers. Median of %d × %v.",
			readers, hold, throughputRounds(), throughputWindow()),
		peers:     peers,
		omitRetry: true,
	}
	for _, n := range []int{1, readers} {
		readLoad := load{clients: n, goroutines: readers, hold: hold}
		rates, err := throughput(ctx, peers, readLoad, func(p peer, c *client, _ int) lock {
			return c.newReadLock(p.key("reads"))
		})
		if err != nil {
			return fmt.Errorf("shared locks: %w", err)
		}
		t.add(count(n, "client"), "%.0f", rates)
	}
	t.print()
	return nil
}

// A load describes the goroutines of a throughput measurement.
type load struct {
	clients    int
	goroutines int           // in total, spread over the clients
	hold       time.Duration // how long a goroutine keeps its lock each time
}

// A lockFactory returns the lock for one goroutine.
type lockFactory func(p peer, c *client, goroutine int) lock

// throughput returns each peer's median pairs per second.
func throughput(ctx context.Context, peers []peer, load load, newLock lockFactory) ([]float64, error) {
	sample := func(p peer, clients []*client, round int) (float64, error) {
		locks := make([]lock, load.goroutines)
		for i := range locks {
			locks[i] = newLock(p, clients[i%load.clients], i)
		}

		window := throughputWindow()
		if round == warmUpRound {
			window /= 3 // the sample is discarded, so it needn't be precise
		}
		return cycle(ctx, locks, load.hold, window)
	}

	samples, err := interleave(ctx, peers, load.clients, throughputRounds(), sample)
	return percentiles(samples, 50), err
}

// cycle acquires and releases each lock in a loop and returns the total pairs per second. A short
// ramp-up is not timed, which excludes costs such as a pool checking its idle connections. Each
// goroutine times its own pairs, because under load they finish in waves that a shared window would
// cut at an arbitrary point.
func cycle(ctx context.Context, locks []lock, hold, window time.Duration) (float64, error) {
	g, ctx := errgroup.WithContext(ctx)
	rampUp := window / 5
	warm := time.Now().Add(rampUp)
	rates := make([]float64, len(locks))
	for i, l := range locks {
		g.Go(func() error {
			_, err := cycleUntil(ctx, l, hold, warm)
			if err != nil {
				return err
			}
			rates[i], err = cycleUntil(ctx, l, hold, warm.Add(window))
			return err
		})
	}
	err := g.Wait()

	var total float64
	for _, rate := range rates {
		total += rate
	}
	return total, err
}

// cycleUntil acquires and releases a lock until the given time, and at least once. It returns the
// pairs per second.
func cycleUntil(ctx context.Context, l lock, hold time.Duration, end time.Time) (float64, error) {
	start := time.Now()
	for pairs := 1.0; ; pairs++ {
		if err := l.acquire(ctx); err != nil {
			return 0, fmt.Errorf("acquire: %w", err)
		}
		time.Sleep(hold)
		if err := l.release(ctx); err != nil {
			return 0, fmt.Errorf("release: %w", err)
		}

		if now := time.Now(); now.After(end) {
			return pairs / now.Sub(start).Seconds(), nil
		}
	}
}
