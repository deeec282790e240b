package sockets

import "golang.org/x/sys/windows"

// The system's socket errors. Package syscall has the Unix names too, but no call returns those.
const (
	ErrReset           = windows.WSAECONNRESET
	errNoAddressFamily = windows.WSAEAFNOSUPPORT
)
