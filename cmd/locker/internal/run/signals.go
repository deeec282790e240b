package run

import (
	"context"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// catchSignals returns a channel that receives the signals that ask this program to exit.
func catchSignals() chan os.Signal {
	// Catch SIGPIPE, so that writing to a closed pipe doesn't kill this program.
	signal.Notify(make(chan os.Signal, 1), syscall.SIGPIPE)

	signals := make(chan os.Signal, 16) // room for a burst, since a full channel drops signals
	// SIGABRT is what systemd's watchdog sends.
	exit.Notify(signals, syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGABRT)
	return signals
}

// interruptible calls f with a context that a signal cancels. If one does, interruptible returns an
// [exit.BySignal], whatever f returns.
func interruptible(signals <-chan os.Signal, f func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(context.Background())
	var listening sync.WaitGroup
	var received error // written by the goroutine; read only after listening.Wait
	listening.Go(func() {
		select {
		case s := <-signals:
			received = exit.BySignal(s.(syscall.Signal))
			cancel(received)
		case <-ctx.Done():
		}
	})

	err := f(ctx)
	cancel(nil)
	listening.Wait()

	if received != nil {
		return received
	}
	return err
}
