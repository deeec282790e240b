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

const CannotBeSuspended = "locker: a command that holds a lock can't be suspended"

// Controlling returns the file descriptor of the controlling terminal, or -1 if there is none.
var Controlling = sync.OnceValue(func() int {
	fd, _ := unix.Open("/dev/tty", unix.O_RDONLY|unix.O_CLOEXEC, 0)
	return fd
})

// ForegroundOf returns the process group in the foreground of a terminal, or -1 if the file is no
// terminal. 0 stands for a group of another pid namespace, which may be the group of this program.
func ForegroundOf(fd int) int {
	group, err := unix.IoctlGetInt(fd, unix.TIOCGPGRP)
	if err != nil {
		return -1
	}
	// The kernel wrote a 32-bit pid_t to the first bytes of the int, which are its high ones on a
	// big-endian 64-bit system.
	return int(*(*int32)(unsafe.Pointer(&group)))
}

// SettingsUnder returns the settings of the terminal if a process group is in its foreground.
// Otherwise these may be the ones of an editor or a pager, and it returns nil.
func SettingsUnder(group int) *unix.Termios {
	if ForegroundOf(Controlling()) != group {
		return nil
	}
	settings, _ := unix.IoctlGetTermios(Controlling(), getSettings)
	return settings
}

// TakeBack takes the terminal from the process group of a command, or from one that has ended.
// It restores the settings if they are not nil.
func TakeBack(from, to int, settings *unix.Termios) {
	front := ForegroundOf(Controlling())
	if front != from && (front <= 1 || unix.Kill(-front, 0) != unix.ESRCH) {
		return
	}
	SetForeground(to)
	if settings != nil {
		unix.IoctlSetTermios(Controlling(), setSettings, settings)
	}
}

// SetForeground gives the controlling terminal to a process group.
func SetForeground(group int) { unix.IoctlSetPointerInt(Controlling(), unix.TIOCSPGRP, group) }

// ReaderGone reports whether no process can read any more what this program writes to a pipe or a
// terminal.
func ReaderGone(file *os.File) bool {
	files := []unix.PollFd{{Fd: int32(file.Fd())}}
	n, _ := unix.Poll(files, 0)
	return n > 0 && files[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}

// ExitByInterrupt ends this program by SIGINT. A shell ends its script if it has got SIGINT itself,
// and the program that it waits for has ended by it. If the terminal has sent SIGINT to the command
// only, this program has not received it, and sends it to the rest of the foreground.
func ExitByInterrupt(received bool) {
	signal.Reset(unix.SIGINT)
	target := 0 // the process group
	if received {
		target = os.Getpid()
	}
	unix.Kill(target, unix.SIGINT)
	time.Sleep(time.Second) // the signal comes within this time
}
