package guarantees

import (
	"bufio"
	"fmt"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// pausedEnv names the lock of the child process that TestPausedHolder pauses.
const pausedEnv = "LOCKER_TEST_PAUSED"

// A holder is paused until another client has its lock. As soon as it resumes, Held reports the
// loss, and its fencing token is the lower one.
func TestPausedHolder(t *testing.T) {
	if name := os.Getenv(pausedEnv); name != "" {
		holdUntilAsked(t, name)
		return
	}

	t.Parallel()
	name := etcdtest.NewName()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestPausedHolder$")
	cmd.Env = append(os.Environ(), pausedEnv+"="+name)
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { cmd.Wait() })

	out := bufio.NewReader(stdout)
	var token int64
	_, err = fmt.Fscanln(out, &token)
	require.NoError(t, err)

	require.NoError(t, cmd.Process.Signal(unix.SIGSTOP))
	next := newClient(t, machines, 5, 15).WaitAtMost(etcdtest.Soon).LockWait(t.Context(), name, "value", nil)
	require.NoError(t, next.Err)
	require.Greater(t, next.Token, token)

	// Ask before the child resumes, so that it looks before etcd can tell it.
	require.NoError(t, stdin.Close())
	require.NoError(t, cmd.Process.Signal(unix.SIGCONT))
	var held bool
	_, err = fmt.Fscanln(out, &held)
	require.NoError(t, err)
	require.False(t, held)
}

// holdUntilAsked acquires a lock and prints its fencing token. Once standard input is closed, it
// prints whether it still holds the lock.
func holdUntilAsked(t *testing.T, name string) {
	r := mustLock(t, newClient(t, machines, 5, 2), name)
	fmt.Println(r.Token)

	os.Stdin.Read(make([]byte, 1))
	fmt.Println(r.Held())
}
