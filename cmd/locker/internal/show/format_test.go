package show

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A lease has the digits that etcdctl prints and accepts.
func TestHex(t *testing.T) {
	require.Equal(t, "0d5d5a40a1bb8dc9", Lease(0x0d5d5a40a1bb8dc9))
	require.Equal(t, "0", Lease(0))
}
