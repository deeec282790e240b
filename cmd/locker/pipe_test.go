package main

import (
	"os"
	"testing"

	"github.com/stretchr/testify/require"
)

// locker watch succeeds if its reader exits, but not after any other write error.
func TestIsBrokenPipe(t *testing.T) {
	reader, writer, err := os.Pipe()
	require.NoError(t, err)

	require.NoError(t, reader.Close())
	_, err = writer.WriteString("free")
	require.True(t, isBrokenPipe(err), "%v", err)

	require.NoError(t, writer.Close())
	_, err = writer.WriteString("free")
	require.False(t, isBrokenPipe(err), "%v", err)
}
