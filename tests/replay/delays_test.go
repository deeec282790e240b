package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

// The library pauses around its mutexes, the environment only polls them, and a suite finds out
// about the delays even from a file that locks no mutex.
func TestInjectDelays(t *testing.T) {
	const locking = "package p\n\nfunc f() {\n\tt.mu.Lock()\n\tdefer t.mu.Unlock()\n}\n"
	root := t.TempDir()
	create := func(name, text string) (path string) {
		path = filepath.Join(root, name)
		require.NoError(t, os.MkdirAll(filepath.Dir(path), 0o700))
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		return path
	}
	inLibrary := create("internal/holds/table.go", locking+"var c = sync.Cond{L: &t.mu}\n")
	inEnvironment := create("internal/simnet/link.go", locking)
	inSuite := create("tests/simulation/flags_test.go", "package p\n\nconst delayed = false\n")
	withOnce := create("internal/protocol/client.go", "package p\n\ntype c struct {\n\tcloseOnce sync.Once\n}\n")
	withoutMutex := create("internal/holds/doc.go", "package p\n")

	files, err := injectDelays(root)
	require.NoError(t, err)

	require.Contains(t, files[inLibrary], "package p\nimport delays ")
	require.Contains(t, files[inLibrary], "\tdelays.LockLater(&t.mu)\n\tdefer delays.UnlockAndPause(&t.mu)\n")
	require.Contains(t, files[inLibrary], "sync.Cond{L: delays.PollingLocker{Mutex: &t.mu}}")
	require.Contains(t, files[inEnvironment], "\tdelays.Lock(&t.mu)\n\tdefer delays.Unlock(&t.mu)\n")
	require.Equal(t, "package p\n\nconst delayed = true\n", files[inSuite])
	require.Contains(t, files[withOnce], "\tcloseOnce delays.Once\n")
	require.NotContains(t, files, withoutMutex)
}
