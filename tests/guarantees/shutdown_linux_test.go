package guarantees

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// terminatedEnv has the name of the lock in the child process that a test signals.
const terminatedEnv = "LOCKER_TEST_TERMINATED"

// toTerminate returns a command that runs the test t again, as the child process.
func toTerminate(t *testing.T, name string) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^"+t.Name()+"$")
	cmd.Env = append(os.Environ(), terminatedEnv+"="+name)
	return cmd
}

// newTerminatedClient returns a context that SIGTERM cancels, and a client that it closes.
func newTerminatedClient(t *testing.T, delay time.Duration) (context.Context, locker.Client) {
	ctx, stop := signal.NotifyContext(context.Background(), unix.SIGTERM)
	t.Cleanup(stop)

	// The delay keeps a request that no call waits for from reaching etcd before the exit, and the
	// TTL keeps expiry from hiding that.
	const ttl = 600
	c, err := locker.NewFromConfig(ctx, distantConfig(delay), ttl)
	require.NoError(t, err)
	return ctx, c
}

// stopping is the line that this process prints when its callback's context is done.
const stopping = "stopping\n"

// A program that passes its signal context to the constructor, and exits right after Do, keeps its
// lock until the callback has returned, and leaves no lock behind.
func TestTerminatedProcess(t *testing.T) {
	if name := os.Getenv(terminatedEnv); name != "" {
		workUntilTerminated(t, name)
		return
	}

	t.Parallel()
	name := etcdtest.NewName()
	cmd := toTerminate(t, name)
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { cmd.Wait() }) // reaps the process after a failure

	out := bufio.NewReader(stdout)
	expect := func(want string) {
		t.Helper()
		line, err := out.ReadString('\n')
		require.NoError(t, err)
		require.Equal(t, want, line)
	}
	expect(ready)
	turn := startWait(t, newClient(t, machines, 5, 15), name)

	require.NoError(t, cmd.Process.Signal(unix.SIGTERM))
	expect(stopping)
	select {
	case r := <-turn:
		require.FailNow(t, "the wait ended while the callback was running", "error: %v", r.Err)
	case <-time.After(time.Second): // the time that the callback needs to stop
	}

	stdin.Close()
	failures, err := io.ReadAll(out)
	require.NoError(t, err)
	require.NoError(t, cmd.Wait(), "%s", failures)
	require.True(t, etcdtest.Receive(t, turn).Held())
}

// workUntilTerminated runs a callback until it gets SIGTERM and its standard input is closed. It
// then exits without calling Close.
func workUntilTerminated(t *testing.T, name string) {
	ctx, c := newTerminatedClient(t, 100*time.Millisecond)
	err := c.Do(ctx, name, "value", func(ctx context.Context, _ int64) error {
		fmt.Print(ready)
		<-ctx.Done()
		fmt.Print(stopping)
		io.Copy(io.Discard, os.Stdin)
		return nil
	})
	require.ErrorIs(t, err, locker.ErrClosed)
	os.Exit(0) // TestMain would wait for the client's goroutines
}

// A standby that exits right after Lead has left the queue, so the next one takes over from the
// leader.
func TestTerminatedStandby(t *testing.T) {
	if name := os.Getenv(terminatedEnv); name != "" {
		ctx, c := newTerminatedClient(t, 10*time.Millisecond)
		err := c.Lead(ctx, name, "value", func(context.Context, int64) error { return nil })
		require.Error(t, err)
		os.Exit(0) // TestMain would wait for the client's goroutines
	}

	t.Parallel()
	name := etcdtest.NewName()
	leader := newClient(t, machines, 5, 15)
	held := mustLock(t, leader, name)

	standby := toTerminate(t, name)
	require.NoError(t, standby.Start())
	t.Cleanup(func() { standby.Wait() }) // reaps the process after a failure
	etcdtest.Receive(t, held.Contended())
	turn := startWait(t, newClient(t, machines, 5, 15), name)

	require.NoError(t, standby.Process.Signal(unix.SIGTERM))
	require.NoError(t, standby.Wait())
	require.NoError(t, held.Unlock())
	require.True(t, etcdtest.Receive(t, turn).Held())
}
