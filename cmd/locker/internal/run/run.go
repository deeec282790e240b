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
	"sync"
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

// Run is `locker run`. If Ctrl-C has ended the command or the wait, it also ends this
// program, and a script that has started it.
func Run(settings *connect.Settings, o Options, args []string) error {
	interrupts := make(chan os.Signal, 1)
	guard.Notify(interrupts, unix.SIGINT)
	err := runWithSignals(settings, o, args)
	if s := exit.BySignal(0); errors.As(err, &s) && s == exit.BySignal(unix.SIGINT) && terminal.ForegroundOf(terminal.Controlling()) == unix.Getpgrp() && !signal.Ignored(unix.SIGINT) {
		terminal.ExitByInterrupt(len(interrupts) > 0)
	}
	return err
}

func runWithSignals(settings *connect.Settings, o Options, args []string) error {
	if err := o.complete(args, proc.Name(os.Getpid())); err != nil {
		return err
	}
	if _, err := guard.Executable(o.argv[0]); err != nil {
		return guard.NotRun(err) // before the wait
	}
	signal.Notify(make(chan os.Signal, 1), unix.SIGPIPE) // or else a message to a closed pipe ends this program
	signals := make(chan os.Signal, 16)
	guard.Notify(signals, unix.SIGHUP, unix.SIGINT, unix.SIGQUIT, unix.SIGTERM, unix.SIGABRT) // the watchdog of systemd sends SIGABRT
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
	held.signals = signals
	guard.Notify(signals, unix.SIGUSR1, unix.SIGUSR2, unix.SIGCONT, unix.SIGTSTP)
	err = held.runOnce(o, func() error {
		began = true
		return held.runCommand(o, signals)
	})
	held.failed = err != nil && err.Error() != ""
	held.hurry = held.hurry || exit.StatusOf(err) > exit.Signal
	if lost := held.releaseAll(); lost != nil && !held.failed {
		err = lost
	}
	return err
}

// reportEmptied says that the output of a command that did not run is an empty file. In
// `locker run NAME -- pg_dump >db.sql`, the shell empties the file before this program begins.
func reportEmptied() {
	if file := proc.Emptied(); file != "" {
		show.Notice("the command did not run, but the shell's redirection already truncated %s; to avoid this, redirect inside the command: -- sh -c 'COMMAND >FILE'", file)
	}
}

// acquire takes the locks. A signal ends the wait.
func acquire(settings *connect.Settings, o Options, signals <-chan os.Signal) (*held, error) {
	ctx, cancel := context.WithCancelCause(context.Background())
	var listening sync.WaitGroup
	listening.Go(func() {
		select {
		case s := <-signals:
			cancel(exit.BySignal(s.(syscall.Signal)))
		case <-ctx.Done():
		}
	})
	h, err := acquireWithRetry(ctx, settings, o)
	cancel(nil)
	listening.Wait()
	if interrupted := exit.BySignal(0); errors.As(context.Cause(ctx), &interrupted) {
		if err == nil {
			h.hurry = true
			exit.Report(h.releaseAll(), os.Stderr)
		}
		return nil, interrupted
	}
	return h, err
}

// runCommand runs the command until it and its descendants have ended. If the locks are about to be
// lost, it ends them, and says so in its error. Otherwise the error says how the command has ended,
// and is nil for exit status 0.
func (h *held) runCommand(o Options, signals <-chan os.Signal) error {
	g, err := guard.Start(o.argv, h.environment(o), o.leave)
	if err != nil {
		return err
	}
	defer g.Stop()
	ticks := time.NewTicker(guard.Interval)
	defer ticks.Stop()
	var over <-chan time.Time // the end of the grace
	for {
		if err == nil { // after an error the guard keeps the deadline that it has
			var left time.Duration
			if left, err = h.extendDeadline(o, g); err != nil {
				err = fmt.Errorf("%s was terminated%s: %w", o.argv[0], o.sshWarning(), err)
				over = time.After(left)
			}
		}
		passed := signals
		if g.Deadline == 0 { // the first order lets the command begin
			passed = nil
		}
		select {
		case <-g.Exited:
			if err == nil {
				err = h.reportSignal(o.argv[0], g.Result())
			}
			return err
		case <-ticks.C:
		case s := <-passed:
			if s == unix.SIGTSTP { // by a terminal that the command does not have
				go fmt.Fprintln(os.Stderr, terminal.CannotBeSuspended)
				unix.Kill(0, unix.SIGCONT) // a pager, for example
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

// elsewhere says that the work of a command goes on after its end.
func (o *Options) sshWarning() string {
	if filepath.Base(o.argv[0]) != "ssh" || slices.Contains(o.argv, "-tt") {
		return ""
	}
	return " (the remote command may still be running; use ssh -tt to prevent this)"
}

// noticed says that a signal has ended the command, and returns the error of that. It says nothing
// of a signal that this program has passed on, nor of one that people send to end a command.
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

// tend extends the deadline of the guard. The command begins with the first deadline. If no more
// time is left than the grace, a command that has not begun waits for the next renewal. One that
// has begun must end: err says why, and left is its time for that.
func (h *held) extendDeadline(o Options, g *guard.Process) (left time.Duration, err error) {
	deadline := proc.Clock() + h.remaining() // in this order: if this program is stopped in between, the deadline is too early, and not too late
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
