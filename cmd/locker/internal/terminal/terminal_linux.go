package terminal

import "golang.org/x/sys/unix"

// The ioctl requests that get and set terminal attributes.
const getSettings, setSettings = unix.TCGETS, unix.TCSETS
