package main

import (
	"log"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// For a Go release that the patches don't fit, the overlay is empty and a warning names the file.
func TestGenerate_OtherRelease(t *testing.T) {
	goroot := t.TempDir()
	dir := filepath.Join(goroot, "src", "runtime")
	require.NoError(t, os.MkdirAll(dir, 0o700))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "synctest.go"), []byte("package runtime\n"), 0o600))

	var warning strings.Builder
	log.SetOutput(&warning)
	defer log.SetOutput(os.Stderr)

	path, err := generate(goroot, false /* delays */)
	require.NoError(t, err)

	written, err := os.ReadFile(path)
	require.NoError(t, err)
	require.JSONEq(t, `{"Replace": {}}`, string(written))
	require.Regexp(t, "WARNING: .* runtime/synctest.go doesn't contain", warning.String())
}
