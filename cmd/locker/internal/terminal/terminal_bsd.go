//go:build darwin || freebsd || openbsd || dragonfly

package terminal

import "golang.org/x/sys/unix"

const getSettings, setSettings = unix.TIOCGETA, unix.TIOCSETA // of a terminal
