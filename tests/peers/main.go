// Command peers benchmarks locker against other distributed locks on etcd, Redis and PostgreSQL.
//
//	go run -C tests/peers . [-quick] [-user NAME] [-within TIME]
//
// It starts its own servers, prints the settings and results as Markdown tables for
// docs/performance.md, and stops the servers. See README.md for the programs it needs.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/redis/go-redis/v9/logging"
)

var (
	quick  = flag.Bool("quick", false, "run a short smoke test whose results are not meaningful")
	user   = flag.String("user", "nobody", "system user that runs PostgreSQL when this program runs as root")
	within = flag.Duration("within", 15*time.Minute, "fail if the run takes longer than this")
)

// fullOrQuick returns the value for a full run, or the one for -quick.
func fullOrQuick[T any](full, short T) T {
	if *quick {
		return short
	}
	return full
}

// ttl is how long a lock survives without being renewed.
func ttl() time.Duration { return fullOrQuick(15*time.Second, 3*time.Second) }

// renewal is the interval at which held locks are renewed. Both etcd clients hard-code a third of
// the TTL, so the Redis clients use the same.
func renewal() time.Duration { return ttl() / 3 }

func main() {
	flag.Parse()
	logging.Disable() // go-redis logs every failed dial while a server is starting

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	ctx, cancel := context.WithTimeoutCause(ctx, *within, fmt.Errorf("timed out after %v", *within))
	defer cancel()

	run := compare
	if os.Getenv(holderEnv) != "" {
		run = hold
	}
	if err := run(ctx); err != nil {
		fmt.Fprintln(os.Stderr, "peers:", err)
		os.Exit(1)
	}
}

// compare starts the servers, runs every measurement and stops the servers.
func compare(ctx context.Context) (err error) {
	var s servers
	defer func() {
		if ctx.Err() != nil {
			err = context.Cause(ctx) // any other error is only a consequence
		}
		err = errors.Join(err, s.stop())
	}()
	if err := s.start(ctx); err != nil {
		return err
	}

	peers := peersOf(s.backends)
	printSettings(peers)

	for _, measure := range []func(context.Context, []peer) error{
		pairs, reads, handoff, contention, idle,
		func(ctx context.Context, peers []peer) error { return crash(ctx, peers, s.backends) },
	} {
		// Let the servers finish starting up, or cleaning up after the previous clients.
		if err := sleep(ctx, fullOrQuick(time.Second, 0)); err != nil {
			return err
		}
		if err := measure(ctx, peers); err != nil {
			return err
		}
	}
	return nil
}

// sleep waits for d, or returns the context's error if the context is done first.
func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
	case <-ctx.Done():
	}
	return ctx.Err()
}
