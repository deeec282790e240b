//go:build !windows

package sockets

import "syscall"

// The system's socket errors.
const (
	ErrReset           = syscall.ECONNRESET
	errNoAddressFamily = syscall.EAFNOSUPPORT
)
