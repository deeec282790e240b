//go:build !windows

package dial

import (
	"errors"
	"syscall"
)

// isReset reports whether a read or write failed because the peer has reset the connection.
func isReset(err error) bool {
	return errors.Is(err, syscall.ECONNRESET) || errors.Is(err, syscall.EPIPE)
}
