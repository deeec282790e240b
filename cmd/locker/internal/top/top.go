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
	c, err := settings.Connect(context.Background(), connect.ReadTTL)
	if err != nil {
		return err
	}
	defer c.Close()
	selection, err := state.Select(context.Background(), c, pattern)
	if err != nil {
		return c.Explain(err)
	}
	signals := make(chan os.Signal, 16)
	signal.Notify(signals, unix.SIGINT, unix.SIGTERM, unix.SIGHUP, unix.SIGQUIT, unix.SIGTSTP, unix.SIGWINCH)
	defer signal.Stop(signals)
	s, err := terminal.OpenScreen()
	if err != nil {
		return err
	}
	defer func() {
		if s != nil { // nil if the terminal went away while the process was suspended
			s.Close()
		}
	}()

	m := startMonitor(c, selection)
	defer m.stop()
	var v view
	var keyboard keyboard
	ticks := time.NewTicker(frameInterval)
	defer ticks.Stop()
	for {
		width, height := s.Size()
		if err := s.Write(m.frame(&v, width, height)); err != nil {
			return err
		}
		var err error
		select {
		case <-ticks.C:
		case <-m.updated:
		case err = <-m.failed:
		case typed := <-s.Typed:
			for _, a := range keyboard.decode(typed, time.Now()) {
				if a == quit {
					return nil
				}
				v.scroll(a)
			}
		case sig := <-signals:
			if sig == unix.SIGINT { // Ctrl-C quits, like q
				return nil
			}
			s, err = handleSignal(s, sig)
		}
		if err != nil {
			return c.Explain(err)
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
