//go:build linux || darwin || freebsd || openbsd || dragonfly

package top

import (
	"context"
	"os"
	"os/signal"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/terminal"
)

// frameInterval is the longest time between two frames.
const frameInterval = time.Second

// Run shows the locks and jobs that pattern selects until the user quits. See [state.Select].
func Run(settings *connect.Settings, pattern string) error {
	conn, err := settings.Connect(context.Background(), connect.NoLocksTTL)
	if err != nil {
		return err
	}
	defer conn.Close()

	selection, err := state.Select(context.Background(), conn, pattern)
	if err != nil {
		return conn.Explain(err)
	}

	// Catch signals before opening the screen, so that they can't leave it in full-screen mode.
	signals := make(chan os.Signal, 16) // room for a burst; the exact size isn't critical
	signal.Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGTSTP, unix.SIGWINCH)
	defer signal.Stop(signals)

	screen, err := terminal.OpenScreen()
	if err != nil {
		return err
	}
	defer func() {
		if screen != nil { // nil if the terminal went away while the process was suspended
			screen.Close()
		}
	}()

	monitor := startMonitor(conn, selection)
	defer monitor.stop()

	ticks := time.NewTicker(frameInterval)
	defer ticks.Stop()

	var view view
	var keyboard keyboard
	for {
		width, height := screen.Size()
		frame := monitor.frame(&view, width, height)
		if err := screen.Write(frame); err != nil {
			return err
		}

		// Wait for a reason to redraw or to exit.
		select {
		case <-ticks.C:
		case <-monitor.updated:
		case err := <-monitor.failed:
			return conn.Explain(err)

		case typed := <-screen.Typed:
			actions := keyboard.decode(typed, time.Now())
			for _, a := range actions {
				if a == quit {
					return nil
				}
				view.scroll(a)
			}

		case sig := <-signals:
			if sig == unix.SIGINT { // Ctrl-C quits, like q
				return nil
			}
			screen, err = handleSignal(screen, sig)
			if err != nil {
				return conn.Explain(err)
			}
		}
	}
}

// handleSignal returns the screen to draw on after a signal, or an error if top must exit. The
// screen is nil if it was closed and could not be reopened.
func handleSignal(s *terminal.Screen, sig os.Signal) (*terminal.Screen, error) {
	switch sig {
	case unix.SIGWINCH: // the next frame uses the new size
		return s, nil
	case unix.SIGTSTP:
		// Restore the terminal for the shell, and take it back when the process is resumed.
		// SIGTSTP is being caught, so it takes SIGSTOP to suspend the process.
		s.Close()
		unix.Kill(os.Getpid(), unix.SIGSTOP)
		return terminal.OpenScreen()
	}
	return s, exit.BySignal(sig.(syscall.Signal))
}
