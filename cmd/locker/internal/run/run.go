//go:build linux || darwin || freebsd || openbsd || dragonfly

package run

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/guard"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// Run implements `locker run`.
func Run(settings *connect.Settings, o Options, args []string) error {
	return stopScriptOnInterrupt(func() error { return runWithSignals(settings, o, args) })
}

// stopScriptOnInterrupt calls f. If Ctrl-C interrupted f, it kills this program with SIGINT, so
// that a calling script stops too.
func stopScriptOnInterrupt(f func() error) error {
	interrupts := make(chan os.Signal, 1)
	exit.Notify(interrupts, unix.SIGINT)
	err := f()
	if s := exit.BySignal(0); errors.As(err, &s) && s == exit.BySignal(unix.SIGINT) && terminal.ForegroundOf(terminal.Controlling()) == unix.Getpgrp() && !signal.Ignored(unix.SIGINT) {
		terminal.ExitByInterrupt(len(interrupts) > 0)
	}
	return err
}

func runWithSignals(settings *connect.Settings, o Options, args []string) error {
	if err := o.complete(args, proc.Name(os.Getpid())); err != nil {
		return err
	}
	if _, err := guard.Executable(o.argv[0]); err != nil { // fail without waiting for the locks
		signal.Reset(unix.SIGINT) // there is nothing to clean up
		reportUnstartable(settings, o)
		return guard.NotRun(err)
	}
	signals := catchSignals()
	began := false
	defer func() {
		if !began {
			reportEmptied()
		}
	}()
	held, err := acquire(settings, o, signals)
	if err != nil {
		return err
	}
	exit.Notify(signals, unix.SIGUSR1, unix.SIGUSR2, unix.SIGCONT, unix.SIGTSTP)
	err = held.runOnce(o, func() error {
		began = true
		return held.runCommand(o, signals)
	})
	held.failed = exit.HasMessage(err)
	held.hurry = held.hurry || exit.StatusOf(err) > exit.Signal
	if lost := held.releaseAll(); lost != nil && !held.failed {
		err = lost
	}
	return err
}

// reportEmptied warns that the output file of a command that didn't run is now empty. In `locker
// run NAME -- pg_dump >db.sql`, the shell truncates the file before this program starts.
func reportEmptied() {
	if file := proc.Emptied(); file != "" {
		show.Notice("the command did not run, but the shell's redirection already truncated %s; to avoid this, redirect inside the command: -- sh -c 'COMMAND >FILE'", file)
	}
}

// runCommand runs the command, and blocks until it and its descendants have exited. If the locks
// are about to be lost, it terminates them and returns an error with the reason. In all other
// cases, the error describes how the command exited, and is nil for exit status 0.
func (h *held) runCommand(o Options, signals <-chan os.Signal) error {
	g, err := guard.Start(o.argv, h.environment(o), o.leaveRunning)
	if err != nil {
		return err
	}
	defer g.Stop()
	ticks := time.NewTicker(guard.Interval)
	defer ticks.Stop()
	var over <-chan time.Time // fires when the grace period is over
	for {
		if err == nil { // after an error, the guard keeps its last deadline
			var left time.Duration
			if left, err = h.extendDeadline(o, g); err != nil {
				err = fmt.Errorf("%s was terminated%s: %w", o.argv[0], o.sshWarning(), err)
				over = time.After(left)
			}
		}
		passed := signals
		// Hold back signals until the first order has let the command start.
		if g.Deadline == 0 {
			passed = nil
		}
		select {
		case <-g.Exited:
			if err == nil {
				err = h.outcome(o, g)
			}
			return err
		case <-ticks.C:
		case s := <-passed:
			// Ctrl-Z reached this process group, because the command isn't in the foreground.
			if s == unix.SIGTSTP {
				go fmt.Fprintln(os.Stderr, terminal.CannotBeSuspended)
				unix.Kill(0, unix.SIGCONT) // resume the rest of the group, such as a pager
				continue
			}
			g.Pass(s.(syscall.Signal))
			h.hurry = h.hurry || exit.Urgent(s, true)
		case <-over:
			return err
		case <-h.lost.Done():
			return fmt.Errorf("%s was killed%s: %w", o.argv[0], o.sshWarning(), context.Cause(h.lost))
		}
	}
}

// outcome returns the result of a command that the guard has seen to its end. A job's run fails if
// some of its work was terminated, even though the command itself succeeded.
func (h *held) outcome(o Options, g *guard.Process) error {
	cutShort, err := g.Result()
	if cutShort && !o.tick.IsZero() {
		return fmt.Errorf("%s exited with 0, but %w", o.argv[0], errCutShort)
	}
	return h.reportSignal(o.argv[0], err)
}

// sshWarning returns a warning if the command is ssh, whose remote command may keep running after
// ssh is killed.
func (o *Options) sshWarning() string {
	if filepath.Base(o.argv[0]) != "ssh" || slices.Contains(o.argv, "-tt") {
		return ""
	}
	return " (the remote command may still be running; use ssh -tt to prevent this)"
}

// reportSignal prints a message if a signal terminated the command, and returns err unchanged. It
// prints nothing if this program forwarded a request to exit, or if the signal is a routine way to
// stop a command.
func (h *held) reportSignal(command string, err error) error {
	ended := exit.BySignal(0)
	if !errors.As(err, &ended) || h.hurry || slices.Contains([]syscall.Signal{unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGPIPE}, syscall.Signal(ended)) {
		return err
	}
	why := ""
	if ended == exit.BySignal(unix.SIGKILL) {
		why = ", possibly from the out-of-memory (OOM) killer"
	}
	show.Notice("%s was terminated by %s%s", command, unix.SignalName(syscall.Signal(ended)), why)
	return err
}

// extendDeadline extends the guard's deadline, provided that the locks will be held for longer than
// the grace period. The first deadline lets the command start.
//
// If too little time is left, a command that hasn't started waits for the next keepalive. A running
// command is sent SIGTERM: err is the reason, and left is how long the command has to exit.
func (h *held) extendDeadline(o Options, g *guard.Process) (left time.Duration, err error) {
	// Read the clock first, so that a process pause between the two calls makes the deadline too
	// early rather than too late.
	deadline := proc.Clock() + h.remaining()
	left = deadline - proc.Clock()
	if left > time.Duration(o.grace) {
		g.Extend(deadline)
		return left, nil
	}
	if g.Deadline != 0 {
		g.Terminate()
		text := "the lease was not renewed in time"
		if cause := h.Locks.Stats().Err; cause != nil {
			text += ": " + cause.Error()
		}
		err = exit.Failure{Status: exit.Lost, Text: text}
	}
	return left, err
}
