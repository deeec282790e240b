package terminal

import "golang.org/x/sys/unix"

// The ioctl requests that get and set terminal attributes.
const (
	getSettings = unix.TCGETS
	setSettings = unix.TCSETS
)
