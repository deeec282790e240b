//go:build !windows

package main

import (
	"errors"
	"syscall"
)

// isBrokenPipe reports whether a write failed because the pipe no longer has a reader.
func isBrokenPipe(err error) bool { return errors.Is(err, syscall.EPIPE) }
