//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"cmp"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

const (
	// finishTimeout is how long the processes that still work for the command may run after it
	// exits, such as a compressor that is draining its input. See [proc.AtWork].
	finishTimeout = time.Minute

	// lingerTimeout is how long the processes that the command left behind get to exit by
	// themselves once none of them works for it.
	lingerTimeout = 500 * time.Millisecond

	// killDelay is how long those processes get between SIGTERM and SIGKILL.
	killDelay = time.Second
)

// A supervisor follows the orders of `locker run` until the command and its descendants have
// exited. All times are readings of [proc.Clock].
type supervisor struct {
	child        *child
	orders       *inbox
	leaveRunning bool // don't wait for or kill the processes that the command leaves behind

	// The state that follows from the orders, or from their absence:
	deadline    time.Duration
	killNow     bool // kill everything, because `locker run` ordered it or has exited
	runDied     bool // `locker run` exited without that order, so it must have been killed
	expired     bool // the deadline passed without an order
	terminating bool // the command was sent SIGTERM because the locks are about to be lost
	hurry       bool // a signal asked the command to exit

	// The shutdown stages of the processes that the command leaves behind:
	exitedAt  time.Duration // when the command exited; 0 while it runs
	idleSince time.Duration // when they stopped working for it or the wait was cut short, or 0
	signaled  bool          // they were sent SIGTERM and listed in a message
	cutShort  bool          // some of them were still working for the command at that point
}

// run returns once the command and all its descendants have exited, or only the command if s.leave
// is set. Its error describes how the command exited, and is nil for exit status 0.
func (s *supervisor) run() error {
	for pause := Interval; ; s.orders.ready(pause) {
		// Read the clock before the orders, so that if this process is paused in between, the
		// orders that arrive meanwhile extend the deadline.
		now := proc.Clock()
		s.readOrders(now)
		if s.child.reap() {
			s.child.leaveTerminal() // one of the command's jobs may have had the terminal
			return s.result()
		}
		if !s.child.running && s.exitedAt == 0 {
			s.exitedAt = now
			s.child.leaveTerminal() // so that Ctrl-C reaches a script that continues
			if s.leaveRunning && !s.killNow && !s.terminating {
				return s.child.result
			}
		}
		s.windDown(now)
		s.expired = s.expired || !s.killNow && now >= s.deadline
		if s.mustKill(now) {
			s.child.signalAll(unix.SIGKILL)
			s.child.warnIfStuck(now)
			pause = 10 * time.Millisecond
		}
	}
}

// readOrders applies all orders that have arrived.
func (s *supervisor) readOrders(now time.Duration) {
	for s.orders.ready(0) {
		o, err := s.orders.next()
		if err != nil {
			s.killNow, s.runDied, s.orders.fd = true, true, -1
			return
		}
		s.deadline, s.killNow = o.deadline, o.deadline == 0
		if o.signal != 0 {
			s.pass(o.signal, now)
		}
		if o.terminate == 1 {
			s.terminating = true
			s.child.signalAll(unix.SIGTERM)
		}
	}
}

// pass forwards a signal to the command. An urgent signal also cuts short the wait for the
// processes that still work for the command.
func (s *supervisor) pass(signal syscall.Signal, now time.Duration) {
	s.child.pass(signal)
	switch {
	case !exit.Urgent(signal, s.child.running):
	case s.child.running:
		s.hurry = true
	case s.idleSince == 0:
		s.idleSince = now - lingerTimeout
		s.child.result = cmp.Or(s.child.result, error(exit.BySignal(signal)))
	}
}

// windDown sends SIGTERM to the processes that the command left behind, once they have had time to
// finish.
func (s *supervisor) windDown(now time.Duration) {
	if s.child.running {
		return
	}
	if s.idleSince == 0 && (s.hurry || exit.StatusOf(s.child.result) > exit.Signal || now >= s.exitedAt+finishTimeout || !proc.AtWork(s.child.group)) {
		s.idleSince = now
	}
	if s.idleSince != 0 && !s.signaled && now >= s.idleSince+lingerTimeout {
		s.signaled, s.cutShort = true, proc.AtWork(s.child.group)
		s.child.terminateLeftBehind(s.idleSince >= s.exitedAt+finishTimeout)
	}
}

// mustKill reports whether it is time for SIGKILL.
func (s *supervisor) mustKill(now time.Duration) bool {
	return s.killNow || s.expired || s.idleSince != 0 && now >= s.idleSince+lingerTimeout+killDelay
}

// result returns the outcome once all processes have exited.
func (s *supervisor) result() error {
	switch {
	case s.expired && !s.terminating: // when terminating, `locker run` reports the reason itself
		return exit.Failure{Status: exit.Lost, Text: "the command was killed because `locker run` did not confirm in time that it still held the locks"}
	case s.runDied:
		return exit.Failure{Status: exit.Lost, Text: "the command was killed because `locker run` died"}
	}
	return s.child.result
}
