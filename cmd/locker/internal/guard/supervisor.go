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
	// finishing is how long the processes that work for a command may go on after its end, such as
	// a compressor that reads the end of its input.
	finishTimeout = time.Minute

	// lingering is how long the processes that a command has left behind may take to end by
	// themselves when none of them works for it any more.
	lingerTimeout = 500 * time.Millisecond

	// killDelay is how long these processes have between SIGTERM and SIGKILL.
	killDelay = time.Second
)

// A supervisor follows the orders of `locker run` until the command and its descendants have
// exited. All times are those of [proc.Clock].
type supervisor struct {
	child  *child
	orders *inbox
	leave  bool // don't wait for or kill the processes that the command leaves behind

	// What `locker run` has ordered, or failed to:
	deadline    time.Duration
	stop        bool // kill everything, because it said so or has exited
	alone       bool // it exited without saying so, so it was killed
	late        bool // the deadline passed without an order
	terminating bool // the command got SIGTERM, because the locks are about to be lost
	hurry       bool // a signal asked the command to exit

	// The stages of the processes that the command leaves behind:
	exited time.Duration // when the command exited; 0 while it runs
	idle   time.Duration // when the last of them stopped working for it, or was given up on; or 0
	named  bool          // they got SIGTERM, and a message named them
}

// run returns once the command and all its descendants have exited, or only the command if s.leave
// is set. Its error describes how the command exited, and is nil for exit status 0.
func (s *supervisor) run() error {
	for pause := Interval; ; s.orders.ready(pause) {
		now := proc.Clock() // before reading orders: if this process is paused now, they extend the deadline
		s.readOrders(now)
		if s.child.reap() {
			s.child.leaveTerminal() // one of the command's jobs may have had it
			return s.result()
		}
		if !s.child.running && s.exited == 0 {
			s.exited = now
			s.child.leaveTerminal() // so that Ctrl-C reaches a script that continues
			if s.leave && !s.stop && !s.terminating {
				return s.child.result
			}
		}
		s.windDown(now)
		s.late = s.late || !s.stop && now >= s.deadline
		if s.mustKill(now) {
			s.child.signalAll(unix.SIGKILL)
			s.child.warn(now)
			pause = 10 * time.Millisecond
		}
	}
}

// readOrders follows all orders that have arrived.
func (s *supervisor) readOrders(now time.Duration) {
	for s.orders.ready(0) {
		o, err := s.orders.next()
		if err != nil {
			s.stop, s.alone, s.orders.fd = true, true, -1
			return
		}
		s.deadline, s.stop = o.deadline, o.deadline == 0
		if o.signal != 0 {
			s.pass(o.signal, now)
		}
		if o.terminate == 1 {
			s.terminating = true
			s.child.signalAll(unix.SIGTERM)
		}
	}
}

// pass forwards a signal to the command. An urgent one also ends the wait for the processes that
// work for the command.
func (s *supervisor) pass(signal syscall.Signal, now time.Duration) {
	s.child.pass(signal)
	switch {
	case !exit.Urgent(signal, s.child.running):
	case s.child.running:
		s.hurry = true
	case s.idle == 0:
		s.idle = now - lingerTimeout
		s.child.result = cmp.Or(s.child.result, error(exit.BySignal(signal)))
	}
}

// windDown sends SIGTERM to the processes that the command left behind, once they have had their
// time to finish.
func (s *supervisor) windDown(now time.Duration) {
	if s.child.running {
		return
	}
	if s.idle == 0 && (s.hurry || exit.StatusOf(s.child.result) > exit.Signal || now >= s.exited+finishTimeout || !proc.AtWork(s.child.group)) {
		s.idle = now
	}
	if s.idle != 0 && !s.named && now >= s.idle+lingerTimeout {
		s.named = true
		s.child.terminateLeftBehind(s.idle >= s.exited+finishTimeout)
	}
}

// mustKill reports whether it is time for SIGKILL.
func (s *supervisor) mustKill(now time.Duration) bool {
	return s.stop || s.late || s.idle != 0 && now >= s.idle+lingerTimeout+killDelay
}

// result returns the outcome once all processes have exited.
func (s *supervisor) result() error {
	switch {
	case s.late && !s.terminating: // when ending, `locker run` reports the reason itself
		return exit.Failure{Status: exit.Lost, Text: "the command was killed because `locker run` did not confirm in time that it still held the locks"}
	case s.alone:
		return exit.Failure{Status: exit.Lost, Text: "the command was killed because `locker run` died"}
	}
	return s.child.result
}
