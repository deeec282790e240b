//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

// Linux kills the command when the thread that started it exits, so start it from the main thread,
// which lives as long as the guard.
func init() { runtime.LockOSThread() }

// Main is the guard's entry point. Its argument is the file descriptor of a socket to `locker run`,
// which carries lines of text. The guard reads its options, the command's arguments, and then a
// stream of orders. It writes back the command's process group ID, and later the signal that
// terminated the command, or 0, and whether it had to terminate any background jobs.
func Main(args []string) error {
	fd, err := strconv.Atoi(strings.Join(args, " ")) // fails unless there is exactly one argument
	if err != nil {
		return exit.Usagef("%s is for internal use by `locker run`", proc.GuardArg)
	}
	unix.CloseOnExec(fd) // the command must not inherit the socket

	if err := setUpProcess(); err != nil {
		return fmt.Errorf("set up guard process: %w", err)
	}
	socket := os.NewFile(uintptr(fd), proc.GuardArg)
	orders, err := newInbox(socket)
	if err != nil {
		return fmt.Errorf("set up guard process: %w", err)
	}

	argv, leaveRunning, err := orders.readCommand()
	if err != nil {
		return fmt.Errorf("`locker run` exited before the command started: %w", err)
	}
	deadline, ok := orders.awaitDeadline()
	if !ok {
		return exit.Failure{Status: exit.Lost} // `locker run` reports the reason
	}

	c, err := startChild(argv)
	if err != nil {
		return err
	}
	fmt.Fprintln(socket, c.group) // lets `locker run` clean up if the guard dies

	s := supervisor{child: c, orders: orders, leaveRunning: leaveRunning, deadline: deadline}
	err = s.run()

	// The guard's exit status can't distinguish signal N from a command that exits with 128+N.
	var bySignal exit.BySignal
	errors.As(err, &bySignal) // leaves it 0 if there was no signal
	fmt.Fprintln(socket, int(bySignal), s.jobsCutShort)
	return err
}

// setUpProcess makes the guard survive common signals, and adopt the command's orphans.
func setUpProcess() error {
	// Crash with a signal, because Go's usual exit status 2 could be mistaken for the command's.
	debug.SetTraceback("crash")

	// Catch and discard these signals instead of ignoring them, because the command would inherit
	// an ignored disposition.
	exit.Notify(make(chan os.Signal, 1),
		unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM,
		unix.SIGABRT, unix.SIGPIPE, unix.SIGTSTP, unix.SIGTTIN)

	return proc.AdoptOrphans()
}

// Interval is how often `locker run` compares the locks' remaining time with the grace period and
// extends the guard's deadline.
const Interval = 100 * time.Millisecond
