package command

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// If two scripts deadlock on each other's locks, `locker list` on their host shows the cycle: each
// script appears as the holder of one lock, and as the parent of the waiter for the other.
func TestNested_OtherOrder(t *testing.T) {
	t.Parallel()
	host, err := os.Hostname()
	require.NoError(t, err)
	name := etcdtest.NewName()

	var scripts, begin []string
	for i, locks := range [][2]string{{"/a", "/b"}, {"/b", "/a"}} {
		begin = append(begin, filepath.Join(t.TempDir(), "begin"))
		require.NoError(t, unix.Mkfifo(begin[i], 0o600))
		script := `echo ready; read line <"$2"; "$0" run "$1" -- true; :`
		p := start(t, machines, "run", name+locks[0], "--", "sh", "-c", script, program, name+locks[1], begin[i])
		p.awaitOutput(t, "ready")
		scripts = append(scripts, fmt.Sprintf("%s:%d", host, p.Process.Pid))
	}

	for i := range begin {
		require.NoError(t, os.WriteFile(begin[i], []byte("\n"), 0))
	}
	awaitList(t, name+"/a", `"waiters":[{"value"`)
	awaitList(t, name+"/b", `"waiters":[{"value"`)

	cycle := `/a +held by %[1]s\n.*/a +waiting: \S+, started by %[2]s\n` +
		`.*/b +held by %[2]s\n.*/b +waiting: \S+, started by %[1]s\n`
	require.Regexp(t, fmt.Sprintf(cycle, scripts[0], scripts[1]), onScreen(t, "list", name))
}
