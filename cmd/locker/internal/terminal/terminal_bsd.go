//go:build darwin || freebsd || openbsd || dragonfly

package terminal

import "golang.org/x/sys/unix"

// The ioctl requests that get and set terminal attributes.
const (
	getSettings = unix.TIOCGETA
	setSettings = unix.TIOCSETA
)
