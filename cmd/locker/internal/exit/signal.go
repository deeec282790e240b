package exit

import (
	"os"
	"os/signal"
	"slices"
	"syscall"
	"time"
)

// Notify is like [signal.Notify], but skips signals that were ignored at startup, such as SIGHUP
// under nohup, so that they stay ignored here and in child processes. Go tracks this only for
// SIGHUP and SIGINT.
func Notify(c chan<- os.Signal, signals ...os.Signal) {
	// With an empty list, signal.Notify would relay all signals.
	if signals = slices.DeleteFunc(signals, signal.Ignored); len(signals) > 0 {
		signal.Notify(c, signals...)
	}
}

// DelaySignals gives the program time to clean up after SIGINT, SIGTERM or SIGHUP. The signal
// closes interrupted, and then kills the program as usual once the program calls done or grace has
// elapsed. If no signal arrived, done just restores the default handling.
func DelaySignals(grace time.Duration) (interrupted <-chan struct{}, done func()) {
	signals := make(chan os.Signal, 1)
	Notify(signals, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)
	received, finished, stopped := make(chan struct{}), make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		defer signal.Stop(signals)
		select {
		case s := <-signals:
			signal.Stop(signals)
			close(received)
			select {
			case <-finished:
			case <-time.After(grace):
			}
			raise(s.(syscall.Signal))
		case <-finished:
		}
	}()
	return received, func() {
		close(finished)
		<-stopped
	}
}

// raise kills this process with a signal. Where that isn't possible, it exits with the signal's
// exit status.
func raise(s syscall.Signal) {
	if self, err := os.FindProcess(os.Getpid()); err == nil && self.Signal(s) == nil {
		time.Sleep(time.Second) // delivery is asynchronous
	}
	os.Exit(Signal + int(s))
}
