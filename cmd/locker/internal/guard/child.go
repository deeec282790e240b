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

// A child is the command, as its guard sees it. The command has a process group of its own.
type child struct {
	group   int           // also the process of the command
	run     int           // the process group of `locker run`
	running bool          // the command has not ended
	result  error         // how the command has ended; nil for exit status 0
	stopped unix.Signal   // by which the command was stopped, until it is resumed
	killed  time.Duration // when the descendants were killed first; 0 if they were not
	warned  bool          // warn has written its message

	settings *unix.Termios // of the terminal when the command got it; nil if they need not be restored
}

// startChild starts a command.
func startChild(argv []string) (*child, error) {
	run := strconv.Itoa(os.Getppid())
	group, _ := unix.Getpgid(os.Getppid())
	// If the output goes to a pager, that needs the terminal. The command still gets it when it
	// reads there: see resume.
	front := terminal.ForegroundOf(0) == group && terminal.ForegroundOf(1) == group
	attr := &syscall.SysProcAttr{Setpgid: true, Foreground: front}
	proc.SetParentDeathSignal(attr, unix.SIGKILL)
	c := &child{run: group, running: true, settings: terminal.SettingsUnder(group)}
	start := func(path string, argv []string) (err error) { // reap does what os/exec cannot: it also sees stops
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
	signal.Ignore(unix.SIGTTOU) // stops processes in the background that write to the terminal, or give it to others
	return c, err
}

// reap takes note of all children that have ended or stopped. It reports whether none is left. Then
// there is no other descendant either, because the guard adopts them.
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
			c.stopped = w.StopSignal()
		case w.Signaled():
			c.running, c.result = false, exit.BySignal(w.Signal())
		case w.ExitStatus() != 0:
			c.running, c.result = false, exit.Failure{Status: w.ExitStatus()}
		default:
			c.running = false
		}
	}
}

// pass sends a signal to the process group of the command. It also sends SIGCONT, because a stopped
// process would not notice.
func (c *child) pass(s syscall.Signal) {
	if c.running {
		unix.Kill(-c.group, s)
		unix.Kill(-c.group, unix.SIGCONT)
	}
}

// signalAll sends a signal to all descendants.
func (c *child) signalAll(s syscall.Signal) {
	for _, pid := range proc.Family(c.group, nil) {
		unix.Kill(pid, s)
		unix.Kill(pid, unix.SIGCONT)
	}
}

// terminateLeftBehind sends SIGTERM to what the command has left behind, and names it: the script should
// wait for a job, and a daemon may be a server that was meant to go on.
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

// leaveTerminal gives the terminal back to `locker run`. The processes that the command leaves
// behind may belong to the group in the foreground. A command that was killed, such as a shell or
// an editor, has not restored the settings of the terminal.
func (c *child) leaveTerminal() {
	if !errors.As(c.result, new(exit.BySignal)) {
		c.settings = nil
	}
	terminal.TakeBack(c.group, c.run, c.settings)
}

// warn says once that processes do not end, a second after they were killed.
func (c *child) warn(now time.Duration) {
	switch {
	case c.killed == 0:
		c.killed = now
	case now > c.killed+time.Second && !c.warned:
		c.warned = true
		show.Notice("waiting for processes that are stuck in the kernel and survived SIGKILL: %s", proc.NamesOf(proc.Family(c.group, nil)))
	}
}

// resume continues a command that its terminal has stopped. Otherwise the command would hold locks
// and do nothing.
func (c *child) resume() {
	switch c.stopped {
	case unix.SIGTSTP:
		go fmt.Fprintln(os.Stderr, terminal.CannotBeSuspended) // the terminal may be stopped, too
	case unix.SIGTTIN, unix.SIGTTOU:
		if c.settings = terminal.SettingsUnder(c.run); c.settings == nil {
			return // the next call may find `locker run` in the foreground
		}
		terminal.SetForeground(c.group)
	default:
		return
	}
	c.stopped = 0
	unix.Kill(-c.group, unix.SIGCONT)
}
