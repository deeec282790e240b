package dial

import (
	"errors"
	"syscall"
)

// isReset reports whether a read or write failed because the peer has reset the connection. Windows
// may report an abort instead if the peer had closed the connection first.
func isReset(err error) bool {
	return errors.Is(err, syscall.WSAECONNRESET) || errors.Is(err, syscall.WSAECONNABORTED)
}
