// Package sockets hides the differences between operating systems' sockets from tests.
package sockets

import (
	"errors"
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

// Listen returns a listener that is closed when the test ends. It skips the test if the network is
// "unix" and the system has no Unix sockets.
func Listen(t testing.TB, network, address string) net.Listener {
	t.Helper()
	listener, err := net.Listen(network, address)
	if network == "unix" && errors.Is(err, errNoAddressFamily) {
		t.Skipf("this system has no Unix sockets: %v", err)
	}
	require.NoError(t, err)

	t.Cleanup(func() { listener.Close() })
	return listener
}
