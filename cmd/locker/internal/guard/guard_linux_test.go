package guard

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/proc"
)

var moved bool // the main goroutine ran on a thread other than the main thread

func TestMain(m *testing.M) {
	for range 8 {
		// Give the scheduler other work, so that it has every chance to move the main goroutine.
		go func() {
			for range 1000 {
				runtime.Gosched()
			}
		}()
	}

	for range 1000 {
		runtime.Gosched()
		moved = moved || unix.Gettid() != unix.Getpid()
	}

	os.Exit(m.Run())
}

// The guard must start the command from its main thread, because the kernel kills the command when
// the thread that started it exits.
func TestGuard_Thread(t *testing.T) {
	require.False(t, moved)
}

// However many orphans have exited, reap returns when its time is up, so that the guard can check
// its deadline. Those that it leaves for later aren't reported as stuck in the kernel.
func TestReap_OutOfTime(t *testing.T) {
	for range 3 {
		orphan := exec.Command("true")
		require.NoError(t, orphan.Start())
		defer orphan.Process.Release()

		// WNOWAIT leaves the process for reap to collect.
		require.NoError(t, unix.Waitid(unix.P_PID, orphan.Process.Pid, nil, unix.WEXITED|unix.WNOWAIT, nil))
	}
	now := proc.Clock()
	c := &child{killedAt: now}

	require.False(t, c.reap(now))
	c.warnIfStuck(now + time.Hour)
	require.False(t, c.warned)

	require.True(t, c.reap(now+time.Hour))
	require.False(t, c.unreaped)
}

// Work that appears only after the wait for background jobs has ended gets the rest of the minute,
// unless a signal has asked for an exit in the meantime.
func TestWindDown_LateDaemon(t *testing.T) {
	command := exec.Command("true")
	require.NoError(t, command.Run())

	daemon := exec.CommandContext(t.Context(), "sleep", "300")
	daemon.SysProcAttr = &unix.SysProcAttr{Setsid: true}
	require.NoError(t, daemon.Start())
	t.Cleanup(func() { daemon.Wait() })

	exitedAt := proc.Clock()
	lingering := func() *supervisor {
		return &supervisor{child: &child{group: command.Process.Pid}, exitedAt: exitedAt, lingerStart: exitedAt}
	}

	s := lingering()
	for _, after := range []time.Duration{lingerTimeout, finishTimeout - Interval} {
		s.windDown(exitedAt + after)
		require.False(t, s.leftBehindSignaled)
		require.False(t, s.mustKill(exitedAt+after))
	}

	s = lingering()
	s.pass(unix.SIGTERM, exitedAt)
	s.windDown(exitedAt + lingerTimeout)
	require.True(t, s.leftBehindSignaled)
}

// A killed process has a second to exit from the end of the scan that found it, however slow that
// scan was.
func TestWarnIfStuck_SlowScan(t *testing.T) {
	scanEnded := proc.Clock()
	c := new(child)

	c.warnIfStuck(scanEnded - time.Minute)
	c.warnIfStuck(scanEnded + time.Second)
	require.False(t, c.warned)
}

// A process that only lacks CPU time isn't called stuck.
func TestReportSurvivors(t *testing.T) {
	start := func(script string) (pid int) {
		cmd := exec.Command("sh", "-c", script)
		require.NoError(t, cmd.Start())
		t.Cleanup(func() {
			cmd.Process.Kill()
			cmd.Wait()
		})
		return cmd.Process.Pid
	}
	blocked := start("kill -STOP $$")
	require.NoError(t, unix.Waitid(unix.P_PID, blocked, nil, unix.WSTOPPED|unix.WNOWAIT, nil))
	exited := start("true")
	require.NoError(t, unix.Waitid(unix.P_PID, exited, nil, unix.WEXITED|unix.WNOWAIT, nil))

	// Once the shell has created the file, it makes no more system calls.
	spinning := filepath.Join(t.TempDir(), "spinning")
	runnable := start(": >" + spinning + "; while :; do :; done")
	require.Eventually(t, func() bool {
		_, err := os.Stat(spinning)
		return err == nil && !proc.IsStuck(runnable)
	}, time.Minute, time.Millisecond)

	output, err := os.Create(filepath.Join(t.TempDir(), "stderr"))
	require.NoError(t, err)
	defer output.Close()
	stderr := os.Stderr
	os.Stderr = output
	reportSurvivors([]int{blocked, exited, runnable}, "waiting for", "survived SIGKILL")
	os.Stderr = stderr

	printed, err := os.ReadFile(output.Name())
	require.NoError(t, err)
	want := "locker: waiting for processes that are stuck in the kernel and survived SIGKILL: %d (sh)\n" +
		"locker: waiting for killed processes that need more CPU time to exit: %d (sh)\n"
	require.Equal(t, fmt.Sprintf(want, blocked, runnable), string(printed))
}
