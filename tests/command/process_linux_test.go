package command

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// guardOf waits for a `locker run` process to start its guard, and returns the guard's PID.
func guardOf(t *testing.T, p *process) (pid int) {
	t.Helper()
	etcdtest.EventuallyWithin(t, soon, "the guard has started", func() bool {
		for _, child := range childrenOf(p) {
			cmdline, _ := os.ReadFile("/proc/" + child + "/cmdline")
			if strings.Contains(string(cmdline), "guard-of-run") {
				pid, _ = strconv.Atoi(child)
			}
		}
		return pid != 0
	})
	return pid
}

// childrenOf returns the PIDs of p's children.
func childrenOf(p *process) (pids []string) {
	tasks, _ := filepath.Glob(fmt.Sprintf("/proc/%d/task/*/children", p.Process.Pid))
	for _, file := range tasks {
		children, _ := os.ReadFile(file)
		pids = append(pids, strings.Fields(string(children))...)
	}
	return pids
}

// awaitChildren blocks until p has n children. It polls rapidly, because its callers need to hit a
// window of about a millisecond.
func awaitChildren(t *testing.T, p *process, n int) {
	t.Helper()
	for len(childrenOf(p)) < n {
		select {
		case <-p.ended:
			require.FailNow(t, "the process exited before starting its children")
		case <-time.After(100 * time.Microsecond):
		}
	}
}

// awaitState waits until a process is in the given state, as ps shows it.
func awaitState(t *testing.T, pid int, state string) {
	t.Helper()
	etcdtest.EventuallyWithin(t, soon, "the process is in state "+state, func() bool {
		status, _ := os.ReadFile(fmt.Sprintf("/proc/%d/status", pid))
		return strings.Contains(string(status), "State:\t"+state)
	})
}

// withArgument returns the PIDs of the processes whose command line contains text.
func withArgument(t *testing.T, text string) (pids []int) {
	files, err := filepath.Glob("/proc/[0-9]*/cmdline")
	require.NoError(t, err)

	for _, file := range files {
		if line, _ := os.ReadFile(file); strings.Contains(string(line), text) {
			var pid int
			_, err := fmt.Sscanf(file, "/proc/%d/", &pid)
			require.NoError(t, err)
			pids = append(pids, pid)
		}
	}
	return pids
}

// scanBlocker returns the prefix of a shell script that mounts a named pipe over a file in /proc,
// and the path of that pipe. A scan that reads the file then blocks until a writer has opened and
// closed the pipe. The script needs its own mount namespace; see [unshare].
func scanBlocker(t *testing.T, file string) (script, pipe string) {
	t.Helper()
	pipe = filepath.Join(t.TempDir(), "pipe")
	require.NoError(t, unix.Mkfifo(pipe, 0o600))

	script = "mount --bind " + pipe + " " + file + " || exit; "
	skipUnlessRuns(t, unshare([]string{"--mount"}, "sh", "-c", script))
	return script, pipe
}

// finishScans lets the scans that a [scanBlocker] blocks finish, until the guard reports that it
// has killed the command. The first scan takes at least as long as delay.
func finishScans(t *testing.T, p *process, pipe string, delay time.Duration) {
	t.Helper()
	etcdtest.EventuallyWithin(t, soon, "the guard has killed the command", func() bool {
		scan, err := os.OpenFile(pipe, os.O_WRONLY|unix.O_NONBLOCK, 0) // fails unless there is a reader
		if err == nil {
			time.Sleep(delay)
			delay = 0
			scan.Close()
		}
		return strings.Contains(p.output.String(), "the command was killed")
	})
}

// hideChildren is the prefix of a command's script that hides the kernel's lists of the guard's
// children. The script needs its own mount namespace; see [unshare].
const hideChildren = "mount -t tmpfs tmpfs /proc/$PPID/task || exit; "

// preempt gives processes real-time priority on the CPU of the sender's main thread. Whenever its
// signal wakes one of them, that process runs before the sender can send the next.
func preempt(t *testing.T, sender int, pids []int) {
	t.Helper()
	var allowed, one unix.CPUSet
	require.NoError(t, unix.SchedGetaffinity(sender, &allowed))
	cpu := 0
	for !allowed.IsSet(cpu) {
		cpu++
	}
	one.Set(cpu)
	require.NoError(t, unix.SchedSetaffinity(sender, &one))

	for _, pid := range pids {
		require.NoError(t, unix.SchedSetaffinity(pid, &one))
		err := unix.SchedSetAttr(pid, &unix.SchedAttr{Policy: unix.SCHED_FIFO, Priority: 1}, 0)
		if errors.Is(err, unix.EPERM) {
			t.Skipf("real-time priority is unavailable: %v", err)
		}
		require.NoError(t, err)
	}
}

// A runFault is something that goes wrong with `locker run` while it holds a lock.
type runFault func(*testing.T, *process)

func terminateRun(t *testing.T, p *process) { p.signal(t, unix.SIGTERM) }
func killRun(t *testing.T, p *process)      { p.signal(t, unix.SIGKILL) }
func stopRun(t *testing.T, p *process)      { p.signal(t, unix.SIGSTOP) }
func partitionRun(_ *testing.T, p *process) { p.network.Swallow() }

func killGuard(t *testing.T, p *process) {
	t.Helper()
	guard := guardOf(t, p)
	require.NoError(t, unix.Kill(guard, unix.SIGKILL))
}
