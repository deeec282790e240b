//go:build freebsd || openbsd || dragonfly

package proc

import "golang.org/x/sys/unix"

const guardClock = unix.CLOCK_MONOTONIC
