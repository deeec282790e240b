package main

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/errgroup"
)

// An idleCase is what a client is doing while its requests are counted.
type idleCase struct {
	name        string
	held, waits int
}

var idleCases = []idleCase{
	{name: "holding 1 lock", held: 1},
	{name: "waiting for 1 lock", waits: 1},
	{name: "waiting for 100 locks", waits: 100},
}

// idle counts the requests that a client sends while none of its locks change hands.
func idle(ctx context.Context, peers []peer) error {
	peers = filter(peers, func(p peer) bool { return p.server.Name != redisName(fsyncEverySec) })
	long := fullOrQuick(time.Minute, 2*renewal()) // locker rereads its keys once a minute
	rates, err := idleRates(ctx, peers, long)
	if err != nil {
		return err
	}

	t := table{
		title: "Idle load, in requests per minute from one client (lower is better)",
		note: fmt.Sprintf("Counted for %v, or for %v if the client polls, while another client uses an unrelated lock. Renewals count; connection-level pings (see the settings) don't. Redis's fsync mode doesn't affect the count, so only one is shown.",
			long, renewal()),
		peers: peers,
	}
	for i, c := range idleCases {
		t.add(c.name, "%.0f", rates[i])
	}
	t.print()
	return nil
}

// idleRates returns the requests per minute, indexed by case and then by peer.
func idleRates(ctx context.Context, peers []peer, longWindow time.Duration) ([][]float64, error) {
	rates := make([][]float64, len(idleCases))
	for i := range rates {
		rates[i] = make([]float64, len(peers))
	}
	startCases := func(ctx context.Context, g *errgroup.Group, column int, settle, window time.Duration) {
		for i, c := range idleCases {
			g.Go(func() error {
				sent, err := countIdle(ctx, peers[column], c, settle, window)
				if err != nil {
					return fmt.Errorf("idle requests: %v: %w", peers[column], err)
				}
				rates[i][column] = float64(sent) / window.Minutes()
				return nil
			})
		}
	}

	// The settling times skip the first renewal, which may have to load a script into Redis, and
	// keep the edges of a window away from later ones.
	settleNotified := renewal() * 3 / 2
	settlePolling := renewal() * 5 / 4

	// Notified clients put almost no load on the machine, so they share one long window.
	g, gctx := errgroup.WithContext(ctx)
	for i, p := range peers {
		if !p.polls() {
			startCases(gctx, g, i, settleNotified, longWindow)
		}
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}

	// Polling clients run one at a time, because together they would saturate the CPU and slow each
	// other down. Their rate is steady, so one renewal interval is enough.
	for i, p := range peers {
		if !p.polls() {
			continue
		}
		g, gctx := errgroup.WithContext(ctx)
		startCases(gctx, g, i, settlePolling, renewal())
		if err := g.Wait(); err != nil {
			return nil, err
		}
	}
	return rates, nil
}

// countIdle sets up a case, lets it settle, and returns the number of requests sent in the window.
func countIdle(ctx context.Context, p peer, c idleCase, settle, window time.Duration) (sent int64, err error) {
	clients, err := p.open(ctx, 3)
	if err != nil {
		return 0, err
	}
	defer closeAll(clients)
	counted, holder, other := clients[0], clients[1], clients[2]
	prefix := p.key(fmt.Sprintf("idle/%d-%d/", c.held, c.waits))

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error {
		if err := c.setUp(ctx, g, counted, holder, prefix); err != nil {
			return err
		}
		g.Go(func() error {
			err := churn(ctx, other.newLock(prefix+"other"))
			return unlessDone(ctx, err)
		})
		sleep(ctx, settle) // the next sleep reports a canceled context

		before := counted.requests()
		if err := sleep(ctx, window); err != nil {
			return err
		}
		sent = counted.requests() - before

		cancel()
		return nil
	})
	err = g.Wait()
	return sent, err
}

// setUp has the counted client hold its locks, and wait for those of holder. The renewals and waits
// run in g until the context is done.
func (c idleCase) setUp(ctx context.Context, g *errgroup.Group, counted, holder *client, prefix string) error {
	for i := range c.held {
		name := fmt.Sprint(prefix, "held/", i)
		if err := keep(ctx, g, counted.newLock(name)); err != nil {
			return err
		}
	}

	for i := range c.waits {
		name := fmt.Sprint(prefix, "wanted/", i)
		if err := keep(ctx, g, holder.newLock(name)); err != nil {
			return err
		}
		g.Go(func() error {
			if err := counted.newLock(name).acquire(ctx); err != nil {
				return unlessDone(ctx, err)
			}
			return unlessDone(ctx, errTwoHolders)
		})
	}
	return nil
}

// keep acquires a lock and, if necessary, renews it in g until the context is done.
func keep(ctx context.Context, g *errgroup.Group, l lock) error {
	if err := l.acquire(ctx); err != nil {
		return fmt.Errorf("acquire: %w", err)
	}
	if l.renew == nil {
		return nil
	}

	g.Go(func() error {
		for sleep(ctx, renewal()) == nil {
			if err := l.renew(ctx); err != nil {
				return unlessDone(ctx, fmt.Errorf("renew: %w", err))
			}
		}
		return nil
	})
	return nil
}

// churn acquires and releases a lock until the context is done. It keeps etcd's revision moving, as
// on a server in real use, which makes a waiting locker client check on its watches.
func churn(ctx context.Context, l lock) error {
	for sleep(ctx, 100*time.Millisecond) == nil {
		if err := l.acquire(ctx); err != nil {
			return fmt.Errorf("acquire: %w", err)
		}
		if err := l.release(ctx); err != nil {
			return fmt.Errorf("release: %w", err)
		}
	}
	return nil
}

// unlessDone returns err, or nil if the context is done.
func unlessDone(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
