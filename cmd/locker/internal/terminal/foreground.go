//go:build linux || darwin || freebsd || openbsd || dragonfly

package terminal

import (
	"os"
	"os/signal"
	"sync"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// CannotBeSuspended is the line that `locker run` or its guard prints in response to Ctrl-Z.
const CannotBeSuspended = "locker: a command that holds a lock can't be suspended"

// Controlling returns the file descriptor of the controlling terminal, or -1 if there is none.
var Controlling = sync.OnceValue(func() int {
	fd, _ := unix.Open("/dev/tty", unix.O_RDONLY|unix.O_CLOEXEC, 0)
	return fd
})

// ForegroundOf returns a terminal's foreground process group, or -1 if fd is not a terminal. It
// returns 0 for a group in another PID namespace, which may be this program's own group.
func ForegroundOf(fd int) int {
	group, err := unix.IoctlGetInt(fd, unix.TIOCGPGRP)
	if err != nil {
		return -1
	}

	// The kernel wrote a 32-bit pid_t to the first bytes of the int, which are its high ones on a
	// big-endian 64-bit system.
	return int(*(*int32)(unsafe.Pointer(&group)))
}

// SettingsIfForeground returns the terminal's settings if group is in the foreground. It returns
// nil for a background group, because the current settings may belong to an editor or a pager.
func SettingsIfForeground(group int) *unix.Termios {
	if ForegroundOf(Controlling()) != group {
		return nil
	}
	settings, _ := unix.IoctlGetTermios(Controlling(), getSettings)
	return settings
}

// TakeBack takes the terminal away from a command's process group (from), or from a foreground
// group that no longer exists, and gives it to another group (to). In that case it also restores
// settings, unless they are nil.
func TakeBack(from, to int, settings *unix.Termios) {
	foreground := ForegroundOf(Controlling())
	if foreground != from && !isGone(foreground) {
		return // someone else has the terminal, or there is none
	}

	SetForeground(to)
	if settings != nil {
		unix.IoctlSetTermios(Controlling(), setSettings, settings)
	}
}

// isGone reports whether a group that [ForegroundOf] returned is known to have no processes left.
func isGone(group int) bool {
	if group <= 1 {
		return false // -1 and 0 name no group, and kill(2) cannot address group 1
	}
	return unix.Kill(-group, 0) == unix.ESRCH
}

// SetForeground makes group the foreground process group of the controlling terminal.
func SetForeground(group int) { unix.IoctlSetPointerInt(Controlling(), unix.TIOCSPGRP, group) }

// ReaderGone reports whether file is a pipe or terminal whose other end has been closed.
func ReaderGone(file *os.File) bool {
	// On macOS, poll reports errors and hangups only if some event is requested.
	files := []unix.PollFd{{Fd: int32(file.Fd()), Events: unix.POLLOUT}}
	n, _ := unix.Poll(files, 0)
	return n > 0 && files[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}

// ExitByInterrupt kills this program with SIGINT. A shell aborts its script only if it received
// SIGINT itself and the program that it was waiting for died of that signal. If received is false,
// the terminal sent SIGINT only to the command, so ExitByInterrupt sends it to this program's whole
// process group, which includes the shell.
func ExitByInterrupt(received bool) {
	signal.Reset(unix.SIGINT)

	target := 0 // the whole process group
	if received {
		target = os.Getpid()
	}
	unix.Kill(target, unix.SIGINT)
	time.Sleep(time.Second) // delivery is asynchronous
}
