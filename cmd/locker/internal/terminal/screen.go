//go:build linux || darwin || freebsd || openbsd || dragonfly

package terminal

import (
	"cmp"
	"os"
	"sync"

	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A Screen is the terminal while this program fills it.
type Screen struct {
	Typed    chan string // what was typed
	settings unix.Termios
	end      chan struct{} // ends the reading
	reading  sync.WaitGroup
}

const (
	// These show another screen, hide the cursor, and cut lines that are too long. The end of a screen
	// also moves the cursor down, for terminals that have no other screen.
	enterScreen = "\x1b[?1049h\x1b[?25l\x1b[?7l"
	leaveScreen = "\x1b[999;1H\n\x1b[?7h\x1b[?25h\x1b[?1049l"
)

// OpenScreen takes the terminal. Ctrl-C and Ctrl-Z still send signals.
func OpenScreen() (*Screen, error) {
	_, err := unix.IoctlGetTermios(int(os.Stdout.Fd()), getSettings)
	settings, errIn := unix.IoctlGetTermios(Controlling(), getSettings)
	if cmp.Or(err, errIn) != nil || os.Getenv("TERM") == "dumb" {
		return nil, exit.Usagef("locker top requires a terminal; use locker list instead")
	}
	s := &Screen{Typed: make(chan string), settings: *settings, end: make(chan struct{})}
	settings.Lflag &^= unix.ICANON | unix.ECHO
	settings.Iflag &^= unix.IXON                           // Ctrl-S would stop this program, and q would not end it
	settings.Cc[unix.VMIN], settings.Cc[unix.VTIME] = 0, 1 // a read returns after a tenth of a second
	if err := unix.IoctlSetTermios(Controlling(), setSettings, settings); err != nil {
		return nil, err
	}
	s.Write(enterScreen)
	s.reading.Go(s.read)
	return s, nil
}

// Close leaves the terminal as it was.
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

// Size returns the columns and lines of the terminal.
func (s *Screen) Size() (width, height int) {
	size, err := unix.IoctlGetWinsize(int(os.Stdout.Fd()), unix.TIOCGWINSZ)
	if err != nil || size.Col == 0 || size.Row == 0 { // a serial line
		return 80, 24
	}
	return int(size.Col), int(size.Row)
}

func (s *Screen) read() {
	for text := make([]byte, 100); !syncutil.Closed(s.end); {
		n, err := unix.Read(Controlling(), text)
		switch {
		case err != nil && err != unix.EINTR: // SIGHUP comes
			return
		case n > 0:
			select {
			case s.Typed <- string(text[:n]):
			case <-s.end:
			}
		}
	}
}
