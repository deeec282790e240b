package exit

import (
	"os"
	"os/signal"
	"syscall"
	"time"
)

// DelaySignals gives the program time to clean up after SIGINT, SIGTERM or SIGHUP. The signal
// closes interrupted, and then kills the program as usual once the program calls done or grace has
// elapsed. If no signal arrived, done just restores the default handling.
func DelaySignals(grace time.Duration) (interrupted <-chan struct{}, done func()) {
	signals := make(chan os.Signal, 1)
	for _, s := range []os.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP} {
		if !signal.Ignored(s) { // keep ignoring it, as under nohup
			signal.Notify(signals, s)
		}
	}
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
