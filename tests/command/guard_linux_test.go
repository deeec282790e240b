package command

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// If the guard is killed or crashes, the command is killed too, because nothing would be left to
// stop it if `locker run` died.
func TestGuard_Killed(t *testing.T) {
	t.Parallel()
	for _, s := range []unix.Signal{unix.SIGKILL, unix.SIGSEGV} {
		t.Run(s.String(), func(t *testing.T) {
			t.Parallel()
			l := newLife(t)
			name := etcdtest.NewName()
			p := start(t, machines, "run", name, "--", "sh", "-c", l.script()+"setsid sleep 300")
			l.awaitStart(t)
			overlap := rival(t, name, l)

			require.NoError(t, unix.Kill(guardOf(t, p), s))

			requireNoOverlap(t, overlap)
			require.Equal(t, exitOther, p.status(t))
			require.Contains(t, p.all(t), "its guard process died")
		})
	}
}

// When `locker run` kills a pipeline in place of its guard, the reader doesn't see its input end
// between two signals.
func TestGuard_KilledWithAPipeline(t *testing.T) {
	t.Parallel()
	for where, command := range map[string]string{
		"in the command's group": idleWriter + " | " + eagerReader,
		// The writer is deeper in the process tree, so it is killed first.
		"a writer in another group": "{ setsid " + idleWriter + "; true; } | " + eagerReader,
	} {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			l := newLife(t)
			reacted := filepath.Join(t.TempDir(), "reacted")

			p := start(t, machines, "run", etcdtest.NewName(), "--", "bash", "-c", l.script()+command, reacted)
			p.awaitOutput(t, "ready")
			preempt(t, p.Process.Pid, l.processes())

			killGuard(t, p)
			l.awaitExit(t)
			require.NoFileExists(t, reacted)
		})
	}
}

// `locker run` resumes a guard that has been stopped with SIGSTOP.
func TestGuard_Stopped(t *testing.T) {
	t.Parallel()
	script := "trap 'exit 5' USR1; echo ready; while :; do sleep 0.05; done"
	p := start(t, machines, "run", etcdtest.NewName(), "--", "sh", "-c", script)
	p.awaitOutput(t, "ready")

	require.NoError(t, unix.Kill(guardOf(t, p), unix.SIGSTOP))
	p.signal(t, unix.SIGUSR1)
	require.Equal(t, 5, p.status(t))
}

// Processes that a script started before it called exec on `locker run` are left alone.
func TestGuard_SparesOthers(t *testing.T) {
	t.Parallel()
	l := newLife(t)
	script := l.script() + `sleep 300 & exec 3>&-; exec "$0" run "$1" -- sleep 300`
	p := launch(t, shell(script, program, etcdtest.NewName()), machines)
	l.awaitStart(t)

	killGuard(t, p)
	require.Equal(t, exitOther, p.status(t))
	require.True(t, l.executes())

	for _, pid := range l.processes() {
		require.NoError(t, unix.Kill(pid, unix.SIGKILL))
	}
}

// The command gets exactly the file descriptors that `locker run` inherited.
func TestGuard_Files(t *testing.T) {
	t.Parallel()
	files := `ls /proc/self/fd | tr '\n' ' '; cat <&5`
	script := `exec 5<<<"it reads"; eval "$2"; exec 5<<<"it reads"; exec "$0" run "$1" -- bash -c "$2"`
	p := launch(t, shell(script, program, etcdtest.NewName(), files), machines)
	require.Zero(t, p.status(t))

	lines := strings.Split(p.all(t), "\n")
	require.Len(t, lines, 3)
	require.Contains(t, lines[0], "it reads")
	require.Equal(t, lines[0], lines[1])
}

// The guard doesn't start a command after the deadline for its locks has passed.
func TestGuard_Deadline(t *testing.T) {
	t.Parallel()
	var now unix.Timespec
	require.NoError(t, unix.ClockGettime(unix.CLOCK_BOOTTIME, &now))

	for what, c := range map[string]struct {
		deadlines []int64
		prints    string
		status    int
	}{
		"in time":          {[]int64{now.Nano() + int64(time.Hour)}, "begun\n", 5},
		"extended in time": {[]int64{now.Nano(), now.Nano() + int64(time.Hour)}, "begun\n", 5},
		"too late":         {[]int64{now.Nano(), 0}, "", exitLost},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			sockets, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
			require.NoError(t, err)
			parent := os.NewFile(uintptr(sockets[0]), "parent")
			child := os.NewFile(uintptr(sockets[1]), "child")
			defer parent.Close()

			guard := exec.Command(program, "guard-of-run", "3")
			guard.ExtraFiles = []*os.File{child}
			p := launch(t, guard, nil)
			child.Close()

			// The guard reads -leave-running and the number of arguments, then the arguments, and
			// then orders. These orders have only a deadline.
			fmt.Fprintf(parent, "false 3\n%q\n%q\n%q\n", "sh", "-c", "echo begun\nexit 5")
			for _, deadline := range c.deadlines {
				fmt.Fprintln(parent, deadline, 0, 0)
			}

			require.Equal(t, c.status, p.status(t))
			require.Equal(t, c.prints, p.all(t))
		})
	}
}
