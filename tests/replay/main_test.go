package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// If the patches don't fit the Go release, a command that asks for the overlay fails instead of
// running without it, and the error names the file.
func TestOtherRelease(t *testing.T) {
	dir := t.TempDir()
	replay := filepath.Join(dir, "replay")
	out, err := exec.CommandContext(t.Context(), "go", "build", "-o", replay).CombinedOutput()
	require.NoError(t, err, "%s", out)

	// replay gets a go command whose GOROOT has no source files.
	require.NoError(t, os.WriteFile(filepath.Join(dir, "go"), []byte("#!/bin/sh\necho $PATH\n"), 0o700))
	script := `go list -overlay "$(PATH=$1 replay)" fmt`
	out, err = exec.CommandContext(t.Context(), "sh", "-c", script, "sh", dir).CombinedOutput()

	require.Error(t, err, "%s", out)
	require.Regexp(t, "the patches don't fit .* runtime/synctest.go doesn't contain", string(out))
}
