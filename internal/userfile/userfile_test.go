package userfile

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestRead_Limit(t *testing.T) {
	path := filepath.Join(t.TempDir(), "file")
	require.NoError(t, os.WriteFile(path, make([]byte, 1<<20), 0o600))
	text, mode, err := Read(path, 1)
	require.NoError(t, err)
	require.Len(t, text, 1<<20)
	require.True(t, mode.IsRegular())

	require.NoError(t, os.Truncate(path, 1<<20+1))
	_, _, err = Read(path, 1)
	require.EqualError(t, err, path+" exceeds the size limit of 1 MiB")
}
