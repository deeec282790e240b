//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// A child is the guard's view of the command, which runs in its own process group.
type child struct {
	group      int           // the command's process group ID, which is also its PID
	runGroup   int           // the process group ID of `locker run`
	running    bool          // the command has not exited
	result     error         // how the command exited; nil for exit status 0
	stopSignal unix.Signal   // the signal that stopped the command; 0 once it is resumed
	killedAt   time.Duration // when the descendants were first sent SIGKILL, or 0
	warned     bool          // warnIfStuck has printed its message

	settings *unix.Termios // the terminal's original settings; nil if they need not be restored
}

// startChild starts the command.
func startChild(argv []string) (*child, error) {
	run := strconv.Itoa(os.Getppid())
	group, _ := unix.Getpgid(os.Getppid())
	// Put the command in the foreground only if both its input and output are the terminal, because
	// a pager that reads its output needs the terminal. The command still gets the terminal if it
	// tries to read from it; see resume.
	front := terminal.ForegroundOf(0) == group && terminal.ForegroundOf(1) == group
	attr := &syscall.SysProcAttr{Setpgid: true, Foreground: front}
	proc.SetParentDeathSignal(attr, unix.SIGKILL)
	c := &child{runGroup: group, running: true, settings: terminal.SettingsUnder(group)}
	// Avoid os/exec, whose Wait doesn't report stopped processes as reap does.
	start := func(path string, argv []string) (err error) {
		c.group, err = syscall.ForkExec(path, argv, &syscall.ProcAttr{Env: os.Environ(), Files: []uintptr{0, 1, 2}, Sys: attr})
		return err
	}
	if slices.ContainsFunc(pidVariables, func(name string) bool { return os.Getenv(name) == run }) {
		program, err := proc.Self()
		if err != nil {
			return nil, err
		}
		argv = append([]string{program, proc.GateArg, run}, argv...)
	}
	err := execute(argv, start)
	// SIGTTOU would stop the guard, a background process, when it writes to the terminal or changes
	// the foreground group.
	signal.Ignore(unix.SIGTTOU)
	return c, err
}

// reap collects the status of every child that has exited or stopped, and reports whether no
// children remain and the command's process group is gone. On Linux, no other descendants remain
// then either, because the guard adopts orphans.
func (c *child) reap() (none bool) {
	for {
		var w unix.WaitStatus
		pid, err := unix.Wait4(-1, &w, unix.WUNTRACED|unix.WNOHANG, nil)
		switch {
		case err == unix.EINTR:
		case err != nil:
			return len(proc.Group(c.group)) == 0
		case pid == 0:
			c.resume()
			return false
		case pid != c.group:
		case w.Stopped():
			c.stopSignal = w.StopSignal()
		case w.Signaled():
			c.running, c.result = false, exit.BySignal(w.Signal())
		case w.ExitStatus() != 0:
			c.running, c.result = false, exit.Failure{Status: w.ExitStatus()}
		default:
			c.running = false
		}
	}
}

// pass sends a signal to the command's process group, followed by SIGCONT so that stopped processes
// handle it too.
func (c *child) pass(s syscall.Signal) {
	if c.running {
		unix.Kill(-c.group, s)
		unix.Kill(-c.group, unix.SIGCONT)
	}
}

// signalAll sends a signal to all descendants, followed by SIGCONT as in pass.
func (c *child) signalAll(s syscall.Signal) {
	for _, pid := range proc.Family(c.group, nil) {
		unix.Kill(pid, s)
		unix.Kill(pid, unix.SIGCONT)
	}
}

// terminateLeftBehind sends SIGTERM to the processes that the command left running, and prints
// their names with advice. They may be background jobs that the script should have waited for, or
// daemons that were meant to keep running.
func (c *child) terminateLeftBehind(jobs bool) {
	advice := "use -leave-running to keep them"
	if jobs {
		advice = "end the script with `wait` to let them finish, or " + advice
	}
	names := proc.NamesOf(proc.Family(c.group, nil))
	c.signalAll(unix.SIGTERM)
	if names != "" {
		show.Notice("terminated processes that the command left running: %s; %s", names, advice)
	}
}

// leaveTerminal gives the terminal back to `locker run`, even if processes that the command left
// behind are still in the foreground group. If the command was killed, it also restores the
// terminal settings, which a shell or an editor had no chance to do.
func (c *child) leaveTerminal() {
	if !errors.As(c.result, new(exit.BySignal)) {
		c.settings = nil
	}
	terminal.TakeBack(c.group, c.runGroup, c.settings)
}

// warnIfStuck prints a warning, once, if processes are still alive a second after SIGKILL.
func (c *child) warnIfStuck(now time.Duration) {
	switch {
	case c.killedAt == 0:
		c.killedAt = now
	case now > c.killedAt+time.Second && !c.warned:
		c.warned = true
		show.Notice("waiting for processes that are stuck in the kernel and survived SIGKILL: %s", proc.NamesOf(proc.Family(c.group, nil)))
	}
}

// resume continues the command if terminal job control has stopped it, so that it doesn't sit idle
// while holding the locks.
func (c *child) resume() {
	switch c.stopSignal {
	case unix.SIGTSTP:
		// Don't block, because terminal output may be stopped too.
		go fmt.Fprintln(os.Stderr, terminal.CannotBeSuspended)
	case unix.SIGTTIN, unix.SIGTTOU:
		if c.settings = terminal.SettingsUnder(c.runGroup); c.settings == nil {
			return // retry on the next call, when `locker run` may be in the foreground
		}
		terminal.SetForeground(c.group)
	default:
		return
	}
	c.stopSignal = 0
	unix.Kill(-c.group, unix.SIGCONT)
}
