//go:build !unix || aix

package dial

import "net"

// unread always returns false, because there is no portable way to peek at a socket on this system.
func unread(net.Conn) bool { return false }
