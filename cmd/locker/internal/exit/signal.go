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
	signals = slices.DeleteFunc(signals, signal.Ignored)
	if len(signals) == 0 {
		return // with an empty list, signal.Notify would relay all signals
	}
	signal.Notify(c, signals...)
}

// DelaySignals gives the program time to clean up after SIGINT, SIGTERM or SIGHUP. The signal
// closes the returned channel, and then kills the program as usual once the program calls the done
// function or the grace period has elapsed. If no signal arrived, calling done just restores the
// default handling.
func DelaySignals(grace time.Duration) (interrupted <-chan struct{}, done func()) {
	signals := make(chan os.Signal, 1)
	Notify(signals, syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP)

	received := make(chan struct{}) // a signal has arrived
	finished := make(chan struct{}) // the program has called done
	stopped := make(chan struct{})  // the goroutine has returned
	go func() {
		defer close(stopped)
		defer signal.Stop(signals)

		select {
		case s := <-signals:
			signal.Stop(signals) // so that raise, or a second signal, kills the program
			close(received)
			select {
			case <-finished:
			case <-time.After(grace):
			}
			raise(s.(syscall.Signal))
		case <-finished:
		}
	}()

	done = func() {
		close(finished)
		<-stopped // after a signal, this blocks until raise has killed the program
	}
	return received, done
}

// raise kills this process with a signal. Where that isn't possible, it exits with the signal's
// exit status.
func raise(s syscall.Signal) {
	self, err := os.FindProcess(os.Getpid())
	if err == nil {
		err = self.Signal(s)
	}
	if err == nil {
		time.Sleep(time.Second) // delivery is asynchronous
	}
	os.Exit(Signal + int(s))
}
