package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

var errTwoHolders = errors.New("two clients held the lock at the same time")

// handoff measures the time from the start of a release until a waiting client holds the lock.
func handoff(ctx context.Context, peers []peer) error {
	// The waits are spread evenly over a whole multiple of each fixed retry interval, so releases
	// fall on every phase of a polling client's cycle. All peers get the same waits.
	const (
		minWait = 100 * time.Millisecond
		spread  = redislockRetry
	)
	rounds := fullOrQuick(40, 2)
	step := spread / time.Duration(rounds)
	waits := []time.Duration{warmUpRound: minWait}
	for _, i := range rand.Perm(rounds) {
		phase := time.Duration(i)*step + rand.N(step)
		waits = append(waits, minWait+phase)
	}

	sample := func(p peer, clients []*client, round int) (float64, error) {
		name := p.key("handoff")
		holder := clients[round%2].newLock(name)
		waiter := clients[1-round%2].newLock(name)
		took, err := handOff(ctx, holder, waiter, waits[round])
		return took.Seconds() * 1000, err
	}
	samples, err := interleave(ctx, peers, 2 /* clients */, rounds, sample)
	if err != nil {
		return fmt.Errorf("handoff: %w", err)
	}

	t := table{
		title: "Handoff latency, in milliseconds (lower is better)",
		note: fmt.Sprintf("From the start of a release until another client, which has waited for %v to %v, holds the lock. %d handoffs.",
			minWait, minWait+spread, rounds),
		peers: peers,
	}
	t.add("median", "%.1f", percentiles(samples, 50))
	t.add("90th percentile", "%.1f", percentiles(samples, 90))
	t.print()
	return nil
}

// handOff passes a free lock from holder to waiter once, and leaves it free.
func handOff(ctx context.Context, holder, waiter lock, wait time.Duration) (time.Duration, error) {
	g, ctx := errgroup.WithContext(ctx)
	if err := holder.acquire(ctx); err != nil {
		return 0, fmt.Errorf("acquire: %w", err)
	}

	var released, acquired time.Time
	g.Go(func() error {
		time.Sleep(wait)
		released = time.Now()
		return holder.release(ctx)
	})
	g.Go(func() error {
		if err := waiter.acquire(ctx); err != nil {
			return fmt.Errorf("acquire: %w", err)
		}
		acquired = time.Now()
		return waiter.release(ctx)
	})
	if err := g.Wait(); err != nil {
		return 0, err
	}

	if acquired.Before(released) {
		return 0, errTwoHolders
	}
	return acquired.Sub(released), nil
}

// contention measures fairness and throughput while several clients compete for one lock. The two
// belong together, because an unfair lock gains throughput by letting its last holder back in.
func contention(ctx context.Context, peers []peer) error {
	const (
		clients = 8
		hold    = 10 * time.Millisecond
	)
	rounds := fullOrQuick(3, 1)
	length := fullOrQuick(1500*time.Millisecond, 200*time.Millisecond)

	samples, err := interleave(ctx, peers, clients, rounds, func(p peer, cs []*client, round int) (contest, error) {
		if round == warmUpRound {
			return compete(ctx, cs, p.key("contention"), hold, hold)
		}
		return compete(ctx, cs, p.key("contention"), hold, length)
	})
	if err != nil {
		return fmt.Errorf("contention: %w", err)
	}

	worst := make([]float64, len(peers))
	rates := make([][]float64, len(peers))
	for i, contests := range samples {
		for _, c := range contests {
			worst[i] = max(worst[i], float64(c.longestWait))
			rates[i] = append(rates[i], float64(c.turns)/length.Seconds())
		}
	}

	fairness := table{
		title: fmt.Sprintf("Fairness, in turns taken by others while one of %d clients waits (lower is better)", clients),
		note: fmt.Sprintf("Each client holds the same lock for %v and requests it again immediately. FIFO order gives %d. Worst of %d × %v. The length of a round caps the result at about %d, so a result near that means a client starved for the whole round.",
			hold, clients-1, rounds, length, length/hold),
		peers: peers,
	}
	fairness.add("most turns", "%.0f", worst)
	fairness.print()

	speed := table{
		title: "Contended throughput, in acquire/release pairs per second (higher is better)",
		note:  fmt.Sprintf("Median of the same rounds as the fairness table. The hold time allows at most %d.", time.Second/hold),
		peers: peers,
	}
	speed.add(count(clients, "client"), "%.0f", percentiles(rates, 50))
	speed.print()
	return nil
}

// A contest is the result of compete.
type contest struct {
	turns       int64 // acquisitions before the time was up
	longestWait int64 // the most acquisitions by others during one wait
}

// compete has the clients take turns with one lock. When the time is up, each waiter still gets its
// turn, so that a starved client is counted and no canceled wait affects the next sample.
func compete(ctx context.Context, clients []*client, name string, hold, length time.Duration) (contest, error) {
	var result contest
	var held sync.Mutex // guards result, and detects a second holder
	var lastTurn atomic.Int64
	end := time.Now().Add(length)
	g, ctx := errgroup.WithContext(ctx)

	takeTurn := func(l lock) error {
		beforeWait := lastTurn.Load()
		if err := l.acquire(ctx); err != nil {
			return fmt.Errorf("acquire: %w", err)
		}

		alone := held.TryLock()
		if !alone {
			return errTwoHolders
		}
		turn := lastTurn.Add(1)
		byOthers := turn - 1 - beforeWait
		result.longestWait = max(result.longestWait, byOthers)
		if time.Now().Before(end) {
			result.turns++
		}
		time.Sleep(hold)
		held.Unlock()

		if err := l.release(ctx); err != nil {
			return fmt.Errorf("release: %w", err)
		}
		return nil
	}

	for _, c := range clients {
		l := c.newLock(name)
		g.Go(func() error {
			for time.Now().Before(end) {
				if err := takeTurn(l); err != nil {
					return err
				}
			}
			return nil
		})
	}
	err := g.Wait()
	return result, err
}
