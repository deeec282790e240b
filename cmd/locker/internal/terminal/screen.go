//go:build linux || darwin || freebsd || openbsd || dragonfly

package terminal

import (
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A Screen is the terminal in full-screen mode.
type Screen struct {
	Typed    chan string // keyboard input
	settings unix.Termios
	end      chan struct{} // closed to stop the read goroutine
	reading  sync.WaitGroup
}

const (
	// enterScreen switches to the alternate screen, hides the cursor and disables line wrapping.
	// leaveScreen undoes that, after moving the cursor to the bottom for terminals that have no
	// alternate screen.
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l"
	leaveScreen = "\x1b[999;1H\n\x1b[?7h\x1b[?25h\x1b[?1049l"
)

// OpenScreen puts the terminal in full-screen mode. Ctrl-C and Ctrl-Z still send signals.
func OpenScreen() (*Screen, error) {
	// Output goes to standard output, and keys come from the controlling terminal.
	_, outputErr := unix.IoctlGetTermios(int(os.Stdout.Fd()), getSettings)
	settings, inputErr := unix.IoctlGetTermios(Controlling(), getSettings)
	if outputErr != nil || inputErr != nil || os.Getenv("TERM") == "dumb" {
		return nil, exit.Usagef("locker top requires a terminal; use locker list instead")
	}
	s := &Screen{
		Typed:    make(chan string),
		settings: *settings, // a copy for Close to restore
		end:      make(chan struct{}),
	}

	// Deliver keys without waiting for Enter, and don't echo them.
	settings.Lflag &^= unix.ICANON | unix.ECHO
	// Disable flow control, or Ctrl-S would block this program's output and q could not quit it.
	settings.Iflag &^= unix.IXON
	// Let reads time out after 100 ms, so that the read goroutine notices Close.
	settings.Cc[unix.VMIN] = 0
	settings.Cc[unix.VTIME] = 1
	if err := unix.IoctlSetTermios(Controlling(), setSettings, settings); err != nil {
		return nil, err
	}

	s.Write(enterScreen)
	s.reading.Go(s.read)
	return s, nil
}

// Close restores the terminal.
func (s *Screen) Close() {
	close(s.end)
	s.reading.Wait()
	s.Write(leaveScreen)
	unix.IoctlSetTermios(Controlling(), setSettings, &s.settings)
}

// Write sends text to the terminal.
func (s *Screen) Write(text string) error {
	_, err := os.Stdout.WriteString(text)
	return err
}

// Size returns the terminal's size in columns and lines.
func (s *Screen) Size() (width, height int) {
	size, err := unix.IoctlGetWinsize(int(os.Stdout.Fd()), unix.TIOCGWINSZ)
	if err != nil || size.Col == 0 || size.Row == 0 { // for example, on a serial line
		return 80, 24
	}
	return int(size.Col), int(size.Row)
}

// read sends keyboard input to s.Typed until the screen is closed.
func (s *Screen) read() {
	buf := make([]byte, 100)
	for !syncutil.Closed(s.end) {
		n, err := unix.Read(Controlling(), buf)
		if err != nil && err != unix.EINTR {
			return // the terminal hung up, and SIGHUP will follow
		}
		if n <= 0 {
			continue // the read timed out or was interrupted
		}

		select {
		case s.Typed <- string(buf[:n]):
		case <-s.end:
		}
	}
}
