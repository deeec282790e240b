//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"bufio"
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// The guard is a process of this program between `locker run` and the command. It starts the
// command, and kills it with all its descendants if `locker run` has ended, or has not extended the
// deadline in time.
//
// Each of the two processes adopts the descendants of the other. So the death of one of them hides
// no process from the other.

// Linux kills the command when the thread that has started it ends. That must be the first thread,
// which ends with the guard.
func init() { runtime.LockOSThread() }

// A Process is the guard as `locker run` sees it.
type Process struct {
	cmd      *exec.Cmd
	orders   *os.File      // a socket: see guard
	Ended    chan struct{} // closed when the guard has ended
	Deadline time.Duration // that the guard has; 0 if the command was not allowed to begin
	spared   []int         // children that this process has inherited, as after exec in a script
	settings *unix.Termios // of the terminal before the command began; nil if it was in the background
}

// An order is a line that `locker run` writes to the guard.
type order struct {
	deadline time.Duration  // of clock: the command must have ended by then
	signal   syscall.Signal // to pass on to the process group of the command; 0 for none
	end      int            // 1 if all descendants are to get SIGTERM
}

// Start starts the guard of the command of a run. The command begins with the first order. It
// is not among the arguments of the guard. So `pkill -9 -f`, with the name of the command, spares
// the guard, which then ends what is left.
func Start(argv, environment []string, leave bool) (*Process, error) {
	g := &Process{Ended: make(chan struct{}), settings: terminal.SettingsUnder(unix.Getpgrp())}
	if _, err := unix.Wait4(-1, nil, unix.WNOHANG, nil); err == nil {
		g.spared = proc.Family(0, nil)
	}
	if err := proc.AdoptOrphans(); err != nil {
		return nil, fmt.Errorf("start the guard: %w", err)
	}
	sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM, 0)
	if err != nil {
		return nil, fmt.Errorf("start the guard: %w", err)
	}
	defer unix.Close(sockets[1]) // the guard inherits it
	unix.CloseOnExec(sockets[0])
	g.orders = os.NewFile(uintptr(sockets[0]), proc.GuardArg)
	program, err := proc.Self()
	if err == nil {
		g.cmd = exec.Command(program, proc.GuardArg, strconv.Itoa(sockets[1]))
		g.cmd.Args[0], g.cmd.Env = os.Args[0], environment
		g.cmd.Stdin, g.cmd.Stdout, g.cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
		g.cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // out of reach of signals to the group of `locker run`
		proc.AtEndOfParent(g.cmd.SysProcAttr, unix.SIGCONT)     // the guard may be stopped then
		err = g.cmd.Start()
	}
	if err != nil {
		g.orders.Close()
		return nil, fmt.Errorf("start the guard: %w", err)
	}
	signal.Ignore(unix.SIGTTOU) // stops processes in the background that write to the terminal
	go func() {
		defer close(g.Ended)
		g.cmd.Wait()
	}()
	lines := fmt.Appendln(nil, leave, len(argv))
	for _, word := range argv {
		lines = fmt.Appendf(lines, "%q\n", word)
	}
	g.orders.Write(lines) // fails if the guard has ended
	return g, nil
}

// Extend sets the time at which the guard kills the command.
func (g *Process) Extend(deadline time.Duration) {
	g.Deadline = deadline
	g.send(order{deadline: deadline})
}

// Pass sends a signal to the command.
func (g *Process) Pass(s syscall.Signal) { g.send(order{deadline: g.Deadline, signal: s}) }

// End sends SIGTERM to the command and all its descendants.
func (g *Process) End() { g.send(order{deadline: g.Deadline, end: 1}) }

// send writes an order. It does not wait, and ignores errors: a guard that reads no orders kills
// the command at the last deadline that it knows.
func (g *Process) send(o order) {
	unix.SendmsgN(int(g.orders.Fd()), fmt.Appendln(nil, int64(o.deadline), int(o.signal), o.end), nil, nil, unix.MSG_DONTWAIT)
	g.cmd.Process.Signal(unix.SIGCONT) // the guard may be stopped
}

// Result returns nil after the guard has ended if the command has succeeded.
func (g *Process) Result() error {
	switch code := g.cmd.ProcessState.ExitCode(); {
	case code < 0:
		return exit.Failure{Status: exit.Other, Text: "the command was killed, because its guard has ended: " + g.cmd.ProcessState.String()}
	case code > 0:
		if _, s := g.answers(); s != 0 {
			return exit.BySignal(s)
		}
		return exit.Failure{Status: code}
	}
	return nil
}

// answers returns what the guard has written: the process group of the command, and the signal that
// has ended the command, or 0.
func (g *Process) answers() (group int, s syscall.Signal) {
	text := make([]byte, 40)
	n, _, _ := unix.Recvfrom(int(g.orders.Fd()), text, unix.MSG_DONTWAIT)
	fmt.Sscan(string(text[:max(n, 0)]), &group, (*int)(&s))
	return group, s
}

// dying is how long `locker run` waits for the end of processes that it has killed, if the locks
// are lost anyway.
const dying = 5 * time.Second

// Stop kills what is left of the command.
func (g *Process) Stop() {
	g.send(order{}) // a deadline that is over
	select {
	case <-g.Ended:
	case <-time.After(dying):
		g.cmd.Process.Kill()
		<-g.Ended
	}
	if g.cmd.ProcessState.ExitCode() < 0 {
		g.killAll()
	}
	g.orders.Close()
}

// killAll does the work of a guard that was killed.
func (g *Process) killAll() {
	group, _ := g.answers()
	defer terminal.TakeBack(group, unix.Getpgrp(), g.settings)
	for end := time.Now().Add(dying); time.Now().Before(end); time.Sleep(time.Millisecond) {
		left := proc.Family(group, g.spared)
		if len(left) == 0 {
			return
		}
		for _, pid := range left {
			unix.Kill(pid, unix.SIGKILL)
			unix.Wait4(pid, nil, unix.WNOHANG, nil)
		}
	}
	show.Notice("left processes that hang in the kernel, and may still finish a write: %s", proc.NamesOf(proc.Family(group, g.spared)))
}

const (
	// finishing is how long the processes that work for a command may go on after its end, such as
	// a compressor that reads the end of its input.
	finishing = time.Minute

	// lingering is how long the processes that a command has left behind may take to end by
	// themselves when none of them works for it any more.
	lingering = 500 * time.Millisecond

	// leftBehind is how long these processes have between SIGTERM and SIGKILL.
	leftBehind = time.Second
)

// Main is what the process does. Its argument is the socket, from which it reads how to treat the
// command, the words of the command, and then the orders. There it writes the answers. All of them
// are lines of text.
func Main(args []string) error {
	fd, err := strconv.Atoi(strings.Join(args, " "))
	if err != nil {
		return exit.Usagef("%s is for `locker run` only", proc.GuardArg)
	}
	unix.CloseOnExec(fd)
	debug.SetTraceback("crash") // ends a crash with a signal: exit status 2 could come from the command
	// The command must not inherit that these signals are ignored. So the guard receives them
	// instead.
	Notify(make(chan os.Signal, 1), unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGABRT, unix.SIGPIPE, unix.SIGTSTP, unix.SIGTTIN)
	if err := proc.AdoptOrphans(); err != nil {
		return fmt.Errorf("guard the command: %w", err)
	}
	socket := os.NewFile(uintptr(fd), proc.GuardArg)
	orders, err := newInbox(socket)
	if err != nil {
		return fmt.Errorf("guard the command: %w", err)
	}
	var leave bool
	var words int
	_, err = fmt.Fscanln(orders.lines, &leave, &words)
	argv := make([]string, words)
	for i := range argv {
		_, err = fmt.Fscanf(orders.lines, "%q\n", &argv[i])
	}
	if err != nil {
		return fmt.Errorf("`locker run` has ended before the command began: %w", err)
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
	c.leave = leave
	fmt.Fprintln(socket, c.group)
	err = c.keep(orders, first.deadline)
	if s := exit.BySignal(0); errors.As(err, &s) {
		fmt.Fprintln(socket, int(s))
	}
	return err
}

// keep returns when the command and all its descendants have ended, or only the command if c.leave
// is set. Its error says how the command has ended, and is nil for exit status 0.
func (c *child) keep(orders *inbox, deadline time.Duration) error {
	var ended time.Duration // when the command has ended and left processes behind; 0 if it has not
	var idle time.Duration  // when the last of them that works for the command has ended, or was given up; or 0
	named := false          // these processes were sent SIGTERM, and a message has named them
	stop := false           // `locker run` has ended, or has ordered the end
	alone := false          // `locker run` was killed
	late := false           // the deadline has passed without an order
	ending := false         // the command was sent SIGTERM, because the locks are about to be lost
	hurry := false          // a signal has asked the command to end
	for pause := Interval; ; orders.ready(pause) {
		now := proc.Clock() // before the orders are read: this process may have been stopped since, and a later deadline may be there
		for orders.ready(0) {
			o, err := orders.next()
			if err != nil {
				stop, alone, orders.fd = true, true, -1
				break
			}
			deadline, stop = o.deadline, o.deadline == 0
			if o.signal != 0 {
				c.pass(o.signal)
				switch {
				case !exit.Urgent(o.signal, c.running):
				case c.running:
					hurry = true
				case idle == 0: // the signal cuts off what works for the command
					idle = now - lingering
					c.result = cmp.Or(c.result, error(exit.BySignal(o.signal)))
				}
			}
			if o.end == 1 {
				ending = true
				c.signalAll(unix.SIGTERM)
			}
		}
		if c.reap() {
			c.leaveTerminal()    // a job of the command may have had it
			if late && !ending { // or else `locker run` says why
				return exit.Failure{Status: exit.Lost, Text: "the command was killed, because `locker run` did not confirm the locks in time"}
			}
			if alone {
				return exit.Failure{Status: exit.Lost, Text: "the command was killed, because `locker run` was"}
			}
			return c.result
		}
		if !c.running && ended == 0 {
			ended = now
			c.leaveTerminal() // Ctrl-C ends a script that goes on
			if c.leave && !stop && !ending {
				return c.result
			}
		}
		if !c.running && idle == 0 && (hurry || exit.StatusOf(c.result) > exit.Signal || now >= ended+finishing || !proc.AtWork(c.group)) {
			idle = now
		}
		if idle != 0 && !named && now >= idle+lingering {
			named = true
			c.endLeftBehind(idle >= ended+finishing)
		}
		late = late || !stop && now >= deadline
		if stop || late || idle != 0 && now >= idle+lingering+leftBehind {
			c.signalAll(unix.SIGKILL)
			c.warn(now)
			pause = 10 * time.Millisecond
		}
	}
}

// An inbox has the orders for a guard.
type inbox struct {
	fd    int // the socket
	lines *bufio.Reader
	ended *os.File // a pipe that can be read after a child has ended or stopped
}

func newInbox(socket *os.File) (*inbox, error) {
	ended, pipe, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	come := make(chan os.Signal, 1)
	signal.Notify(come, unix.SIGCHLD)
	go func() {
		for range come {
			pipe.Write([]byte{0})
		}
	}()
	return &inbox{int(socket.Fd()), bufio.NewReader(socket), ended}, nil
}

// ready waits for an order, for the end of a child, or for the end of a time. It reports whether
// there is an order, or the end of all orders.
func (i *inbox) ready(wait time.Duration) bool {
	if i.lines.Buffered() > 0 {
		return true
	}
	files := []unix.PollFd{{Fd: int32(i.fd), Events: unix.POLLIN}, {Fd: int32(i.ended.Fd()), Events: unix.POLLIN}}
	unix.Poll(files, int(wait.Milliseconds()))
	if files[1].Revents != 0 {
		i.ended.Read(make([]byte, 100))
	}
	return files[0].Revents != 0
}

func (i *inbox) next() (o order, err error) {
	_, err = fmt.Fscanln(i.lines, (*int64)(&o.deadline), (*int)(&o.signal), &o.end)
	return o, err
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
