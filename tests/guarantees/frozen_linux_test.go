package guarantees

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
)

// frozenEnv is set in the child process that TestFrozenProcess pauses.
const frozenEnv = "LOCKER_TEST_FROZEN"

// ready is the first line that the child process prints.
const ready = "ready\n"

// Pausing a process for longer than the client's timeout doesn't fail try-locks, or waits without a
// deadline, as long as etcd is healthy.
func TestFrozenProcess(t *testing.T) {
	if os.Getenv(frozenEnv) != "" {
		waitForLocks(t)
		return
	}

	t.Parallel()
	cmd := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestFrozenProcess$")
	cmd.Env = append(os.Environ(), frozenEnv+"=1")
	stdin, err := cmd.StdinPipe()
	require.NoError(t, err)
	stdout, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())

	out := bufio.NewReader(stdout)
	line, err := out.ReadString('\n')
	require.NoError(t, err)
	require.Equal(t, ready, line)

	for range 2 {
		time.Sleep(time.Second)
		require.NoError(t, cmd.Process.Signal(unix.SIGSTOP))
		time.Sleep(6 * time.Second) // longer than the client's timeout
		require.NoError(t, cmd.Process.Signal(unix.SIGCONT))
	}
	time.Sleep(time.Second)

	stdin.Close()
	failures, err := io.ReadAll(out)
	require.NoError(t, err)
	require.NoError(t, cmd.Wait(), "%s", failures)
}

// errSeen ends a call to Follow at its first callback.
var errSeen = errors.New("the holder is known")

// waitForLocks acquires and follows locks in many goroutines until standard input is closed.
func waitForLocks(t *testing.T) {
	c := newClient(t, machines, 5, 60)
	ctx := context.Background()
	running, end := context.WithCancel(ctx)

	var working sync.WaitGroup
	for i := range 20 {
		own := fmt.Sprint("frozen/", os.Getpid(), "/", i)
		work := func(context.Context, int64) error { return nil }
		for what, wait := range map[string]func() error{
			"Do": func() error { return c.Do(ctx, own, "value", work) },
			"Semaphore": func() error {
				return c.Semaphore(own, 2).Do(ctx, "value", func(context.Context, int, int64) error { return nil })
			},
			"ReadLock":  func() error { return c.ReadLock(own+"rw").Do(ctx, "value", work) },
			"WriteLock": func() error { return c.WriteLock(own+"rw").Do(ctx, "value", work) },
			"Follow": func() error {
				err := c.Follow(ctx, own, func(locker.Holder) error { return errSeen })
				if errors.Is(err, errSeen) {
					return nil
				}
				return err
			},
		} {
			working.Go(func() {
				for running.Err() == nil {
					assert.NoError(t, wait(), what)
				}
			})
		}
	}

	// These goroutines queue for one lock, so some have already waited for longer than the timeout
	// when the second pause interrupts a release.
	distant := newDistantClient(t, 150*time.Millisecond)
	shared := fmt.Sprint("frozen/", os.Getpid(), "/shared")
	for range 20 {
		working.Go(func() {
			err := distant.Do(ctx, shared, "value", func(context.Context, int64) error { return nil })
			assert.NoError(t, err, "Do on a shared lock")
		})
	}

	// A try-lock waits for other goroutines' attempts on the same lock, and a writer's takes
	// several requests. They all have to fit between the two pauses.
	trying := newDistantClient(t, 20*time.Millisecond)
	for what, try := range map[string]func() locker.Report{
		"TryLock":   func() locker.Report { return trying.TryLock(ctx, shared+"-try", "value") },
		"Semaphore": func() locker.Report { return trying.Semaphore(shared+"-slot", 1).TryLock(ctx, "value") },
		"ReadLock":  func() locker.Report { return trying.ReadLock(shared+"-read").TryLock(ctx, "value") },
		"WriteLock": func() locker.Report { return trying.WriteLock(shared+"-write").TryLock(ctx, "value") },
	} {
		for range 3 {
			working.Go(func() {
				for running.Err() == nil {
					r := try()
					if r.Msg == locker.Success {
						assert.NoError(t, r.Err, "try-lock: %s", what)
						assert.NoError(t, r.Unlock(), "release: %s", what)
					} else {
						var denied locker.LockDenied
						assert.ErrorAs(t, r.Err, &denied, "try-lock: %s", what)
						assert.EqualError(t, r.Err, denied.Error(), "try-lock: %s", what)
					}
					time.Sleep(10 * time.Millisecond) // some try-locks return without a request
				}
			})
		}
	}

	fmt.Print(ready)
	io.Copy(io.Discard, os.Stdin)
	end()
	working.Wait()
}

// newDistantClient returns a client whose requests are delayed by the given latency.
func newDistantClient(t *testing.T, latency time.Duration) locker.Client {
	return newClientFrom(t, distantConfig(latency), 60)
}

// distantConfig returns a configuration that delays requests by the given latency.
func distantConfig(latency time.Duration) clientv3.Config {
	delay := func(ctx context.Context, method string, req, reply any,
		cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		time.Sleep(latency)
		return invoke(ctx, method, req, reply, cc, opts...)
	}

	config := locker.Config(machines, 5*time.Second)
	config.DialOptions = append(config.DialOptions, grpc.WithChainUnaryInterceptor(delay))
	return config
}
