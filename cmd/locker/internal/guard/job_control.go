//go:build linux || darwin || freebsd || openbsd || dragonfly

package guard

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// startsInForeground reports whether the command should start in the foreground. It does only if
// both its input and output are the terminal, because a pager that reads its output needs the
// terminal. The command still gets the terminal if it tries to read from it; see resume.
func startsInForeground(runGroup int) bool {
	return terminal.ForegroundOf(unix.Stdin) == runGroup &&
		terminal.ForegroundOf(unix.Stdout) == runGroup
}

// resume continues the command if terminal job control has stopped it, so that it doesn't sit idle
// while holding the locks.
func (c *child) resume() {
	switch c.stopSignal {
	case unix.SIGTSTP: // Ctrl-Z
		// Don't block, because terminal output may be stopped too.
		go fmt.Fprintln(os.Stderr, terminal.CannotBeSuspended)

	case unix.SIGTTIN, unix.SIGTTOU:
		// The command needs the terminal, which it may only take over from `locker run`.
		c.termios = terminal.SettingsIfForeground(c.runGroup)
		if c.termios == nil { // `locker run` is not in the foreground
			return // retry on the next call, when that may have changed
		}
		terminal.SetForeground(c.group)

	default:
		return // the command isn't stopped, or someone sent it SIGSTOP
	}

	c.stopSignal = 0 // no longer stopped
	unix.Kill(-c.group, unix.SIGCONT)
}

// leaveTerminal gives the terminal back to `locker run`, even if processes that the command left
// behind are still in the foreground group.
func (c *child) leaveTerminal() {
	// Restore the settings only if the command was killed, because a shell or an editor then had no
	// chance to do so.
	killed := errors.As(c.result, new(exit.BySignal))
	if !killed {
		c.termios = nil // makes TakeBack leave the settings as they are
	}
	terminal.TakeBack(c.group, c.runGroup, c.termios)
}
