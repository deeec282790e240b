//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

// Linux kills the command when the thread that has started it ends. That must be the first thread,
// which ends with the guard.
func init() { runtime.LockOSThread() }

// Main is what the process does. Its argument is the socket, from which it reads how to treat the
// command, the words of the command, and then the orders. There it writes the answers. All of them
// are lines of text.
func Main(args []string) error {
	fd, err := strconv.Atoi(strings.Join(args, " "))
	if err != nil {
		return exit.Usagef("%s is for internal use by `locker run`", proc.GuardArg)
	}
	unix.CloseOnExec(fd)
	debug.SetTraceback("crash") // ends a crash with a signal: exit status 2 could come from the command
	// The command must not inherit that these signals are ignored. So the guard receives them
	// instead.
	Notify(make(chan os.Signal, 1), unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGABRT, unix.SIGPIPE, unix.SIGTSTP, unix.SIGTTIN)
	if err := proc.AdoptOrphans(); err != nil {
		return fmt.Errorf("set up guard process: %w", err)
	}
	socket := os.NewFile(uintptr(fd), proc.GuardArg)
	orders, err := newInbox(socket)
	if err != nil {
		return fmt.Errorf("set up guard process: %w", err)
	}
	var leave bool
	var words int
	_, err = fmt.Fscanln(orders.lines, &leave, &words)
	argv := make([]string, words)
	for i := range argv {
		_, err = fmt.Fscanf(orders.lines, "%q\n", &argv[i])
	}
	if err != nil {
		return fmt.Errorf("`locker run` exited before the command started: %w", err)
	}
	var first order
	for proc.Clock() >= first.deadline {
		if first, err = orders.next(); err != nil || first.deadline == 0 || exit.Urgent(first.signal, false) {
			return exit.Failure{Status: exit.Lost} // `locker run` says why
		}
	}
	c, err := startChild(argv)
	if err != nil {
		return err
	}
	fmt.Fprintln(socket, c.group)
	err = (&supervisor{child: c, orders: orders, leave: leave, deadline: first.deadline}).run()
	if s := exit.BySignal(0); errors.As(err, &s) {
		fmt.Fprintln(socket, int(s))
	}
	return err
}

// Notify is signal.Notify without the signals that this program ignores from the start, such as
// SIGHUP under nohup. The command inherits that. Go knows it only of SIGHUP and SIGINT.
func Notify(c chan<- os.Signal, signals ...os.Signal) {
	if signals = slices.DeleteFunc(signals, signal.Ignored); len(signals) > 0 { // without one, signal.Notify means all
		signal.Notify(c, signals...)
	}
}

// Interval is how often `locker run` compares the time that is left with the grace, and extends the
// deadline of the guard.
const Interval = 100 * time.Millisecond
