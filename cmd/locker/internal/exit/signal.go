package exit

import (
	"os"
	"os/signal"
	"syscall"
	"time"
)

// DelaySignals gives the program time to clean up after SIGINT, SIGTERM or SIGHUP, which close
// interrupted. The signal then kills the program as usual, when it calls done or after grace. If no
// signal arrived, done just restores the default handling.
func DelaySignals(grace time.Duration) (interrupted <-chan struct{}, done func()) {
	signals := make(chan os.Signal, 1)
	for _, s := range []os.Signal{syscall.SIGINT, syscall.SIGTERM, syscall.SIGHUP} {
		if !signal.Ignored(s) { // as under nohup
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

// raise kills this program with a signal, or exits with its status where that isn't possible.
func raise(s syscall.Signal) {
	if self, err := os.FindProcess(os.Getpid()); err == nil && self.Signal(s) == nil {
		time.Sleep(time.Second) // delivery is asynchronous
	}
	os.Exit(Signal + int(s))
}
