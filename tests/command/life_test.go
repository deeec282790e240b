package command

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A life tracks the lifetime of a shell and all its descendants, which inherit a named pipe as file
// descriptor 3.
type life struct {
	path  string
	began chan struct{} // closed once the shell has written its PID
	shell int           // the shell's PID; set before began is closed
	over  chan struct{} // closed when the last process has closed the pipe
}

// script returns the prefix that a shell script needs in order to be tracked.
func (l *life) script() string { return "exec 3>" + l.path + "; echo $$ >&3; " }

func newLife(t *testing.T) *life {
	t.Helper()
	l := &life{
		path:  filepath.Join(t.TempDir(), "life"),
		began: make(chan struct{}),
		over:  make(chan struct{}),
	}
	require.NoError(t, unix.Mkfifo(l.path, 0o600))

	go l.track()

	t.Cleanup(func() {
		// Unblock the goroutine in case the shell never started.
		if pipe, err := os.OpenFile(l.path, os.O_WRONLY|unix.O_NONBLOCK, 0); err == nil {
			pipe.Close()
		}
		<-l.began

		if t.Failed() {
			for _, pid := range l.processes() {
				unix.Kill(pid, unix.SIGKILL)
			}
		}
		<-l.over
	})
	return l
}

// track reads the pipe until the last process has closed it.
func (l *life) track() {
	defer close(l.over)

	pipe, err := os.Open(l.path) // blocks until the shell opens the pipe
	if err != nil {
		close(l.began)
		return
	}
	defer pipe.Close()

	fmt.Fscan(pipe, &l.shell)
	close(l.began)
	io.Copy(io.Discard, pipe)
}

// awaitStart blocks until the shell has started.
func (l *life) awaitStart(t *testing.T) {
	t.Helper()
	etcdtest.ReceiveWithin(t, l.began, soon)
}

// awaitExit blocks until every tracked process has exited.
func (l *life) awaitExit(t *testing.T) {
	t.Helper()
	etcdtest.ReceiveWithin(t, l.over, soon)
}

// executes reports whether any tracked process can still execute an instruction. A killed process
// can't, but it may keep its files open for seconds: Linux tears down its memory first, and that
// can block on other processes that run the same binary. Nor can a process that stays stopped until
// it is killed, which executes waits for. Without /proc, any process that has the pipe open counts.
func (l *life) executes() bool {
	if !syncutil.Closed(l.began) || syncutil.Closed(l.over) {
		return false
	}
	if _, err := os.Stat("/proc/self"); err != nil {
		return true
	}

	for deadline := time.Now().Add(soon); time.Now().Before(deadline); time.Sleep(time.Millisecond) {
		processes := l.processes()
		if len(processes) == 0 {
			return false
		}
		if slices.ContainsFunc(processes, canRun) {
			return true
		}
	}
	return true // no one has killed the stopped processes
}

// canRun reports whether a process is neither stopped, about to stop, nor killed.
func canRun(pid int) bool {
	dir := fmt.Sprint("/proc/", pid)
	status, _ := os.ReadFile(dir + "/status")
	stopping := pending(string(status), "ShdPnd", unix.SIGSTOP)

	// Read the state later, so that a signal that is no longer pending shows up in it.
	status, _ = os.ReadFile(dir + "/status")
	stopped := strings.Contains(string(status), "State:\tT")
	return !stopping && !stopped && alive(dir)
}

// processes returns the PIDs of the processes that have the pipe open and haven't been killed.
func (l *life) processes() (pids []int) {
	files, _ := filepath.Glob("/proc/[0-9]*/fd/3")
	for _, file := range files {
		if path, _ := os.Readlink(file); path != l.path {
			continue
		}

		dir := strings.TrimSuffix(file, "/fd/3")
		if alive(dir) {
			pid, _ := strconv.Atoi(filepath.Base(dir))
			pids = append(pids, pid)
		}
	}
	return pids
}

// hasLeft reports whether any tracked process has left the shell's process group.
func (l *life) hasLeft() bool {
	return slices.ContainsFunc(l.processes(), func(pid int) bool {
		group, err := unix.Getpgid(pid)
		return err == nil && group != l.shell
	})
}

// alive reports whether the process with the given directory in /proc has neither exited nor been
// killed.
func alive(dir string) bool {
	// Read status first, so that a signal that is no longer pending shows up in stat's flags.
	status, _ := os.ReadFile(dir + "/status")
	stat, _ := os.ReadFile(dir + "/stat")

	var state string
	var parent, group, session, terminal, foreground, flags int
	_, fields, _ := strings.Cut(string(stat), ") ")
	fmt.Sscan(fields, &state, &parent, &group, &session, &terminal, &foreground, &flags)

	const exiting, signaled = 0x4, 0x400 // PF_EXITING and PF_SIGNALED
	exited := state == "" || state == "Z"
	dying := flags&(exiting|signaled) != 0 || pending(string(status), "SigPnd", unix.SIGKILL)
	return !exited && !dying
}

// pending reports whether a signal is in the named set of pending signals, given the contents of
// /proc/PID/status.
func pending(status, set string, signal unix.Signal) bool {
	var signals uint64
	_, text, _ := strings.Cut(status, set+":")
	fmt.Sscanf(text, "%x", &signals)
	return signals&(1<<(signal-1)) != 0
}

// rival waits for the lock in the background. Once it has acquired the lock, it sends on the
// returned channel whether any of l's processes was still executing.
func rival(t *testing.T, name string, l *life) (overlap <-chan bool) {
	t.Helper()
	return rivalFor(t, l, func(c locker.Client) locker.Report {
		return c.LockWait(t.Context(), name, "rival", nil)
	})
}

// rivalFor is like rival, but calls acquire to get the lock.
func rivalFor(t *testing.T, l *life, acquire func(locker.Client) locker.Report) (overlap <-chan bool) {
	t.Helper()
	c, err := locker.New(machines, 5, 60, t.Context())
	require.NoError(t, err)

	got := make(chan bool, 1)
	waiting := make(chan struct{})
	go func() {
		defer close(waiting)
		r := acquire(c)
		if r.Msg == locker.Success {
			got <- l.executes()
		}
	}()

	t.Cleanup(func() {
		c.Close()
		<-waiting
	})
	return got
}

// requireNoOverlap waits for a [rival] to acquire the lock, and requires that no tracked process
// was still executing at that moment.
func requireNoOverlap(t *testing.T, overlap <-chan bool) {
	t.Helper()
	executing := etcdtest.ReceiveWithin(t, overlap, soon)
	require.False(t, executing, "the command was still running when another client acquired the lock")
}

// stubborn returns a script that ignores SIGTERM and has a background child.
func stubborn(l *life) string { return l.script() + "trap '' TERM; sleep 300 & sleep 300" }

// A stopped process counts as executing unless it is killed before it resumes.
func TestLife_Stopped(t *testing.T) {
	t.Parallel()
	if _, err := os.Stat("/proc/self"); err != nil {
		t.Skip(err)
	}

	for next, executes := range map[unix.Signal]bool{unix.SIGKILL: false, unix.SIGCONT: true} {
		l := newLife(t)
		p := launch(t, shell(l.script()+"exec sleep 300"), nil /* endpoints */)
		l.awaitStart(t)
		require.True(t, l.executes())

		p.signal(t, unix.SIGSTOP)
		time.AfterFunc(100*time.Millisecond, func() { p.Process.Signal(next) })
		require.Equal(t, executes, l.executes(), next)
	}
}
