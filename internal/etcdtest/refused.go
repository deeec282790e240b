package etcdtest

import (
	"net"
	"testing"

	"github.com/stretchr/testify/require"
)

// Refused returns an address that refuses connections. It is the client end of an open connection,
// so no server can listen on it until the test ends.
func Refused(t testing.TB) string {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(func() { listener.Close() })

	conn, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn.LocalAddr().String()
}
