package command

import (
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The command starts even if the locker binary was removed during the wait, as in an upgrade.
func TestStart_Removed(t *testing.T) {
	t.Parallel()
	copied := copyProgram(t)
	name := etcdtest.NewName()
	holder := hold(t, name)
	p := launch(t, exec.Command(copied, "run", "-value", "second", name, "--", "true"), machines)
	awaitFirstWaiter(t, name, "second")

	require.NoError(t, os.Remove(copied))
	holder.signal(t, os.Interrupt)
	require.Zero(t, p.status(t))
}

// GOGC=off reaches the command, but `locker run` and its guard still collect garbage.
func TestStart_GarbageCollection(t *testing.T) {
	t.Parallel()
	script := `echo "GOGC=$GOGC"; exec sleep 300`
	cmd := exec.Command(program, "run", etcdtest.NewName(), "--", "sh", "-c", script)
	cmd.Env = []string{"GOGC=off", "GODEBUG=gctrace=1"}

	// Both processes copy the environment, so a large one fills their heaps right away.
	for i := range 15 {
		cmd.Env = append(cmd.Env, fmt.Sprint("PADDING", i, "=", strings.Repeat("x", 100_000)))
	}

	// The traces of the two processes interleave, so use a socket that tells who wrote each part.
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	defer unix.Close(ends[0])
	require.NoError(t, unix.SetsockoptInt(ends[0], unix.SOL_SOCKET, unix.SO_PASSCRED, 1))
	output := os.NewFile(uintptr(ends[1]), "output")
	defer output.Close()
	cmd.Stdout, cmd.Stderr = output, output
	launch(t, cmd, machines)

	written := map[int32]string{} // by PID
	etcdtest.EventuallyWithin(t, soon, "two processes collect garbage, and the command runs", func() bool {
		text, control := make([]byte, 4096), make([]byte, unix.CmsgSpace(unix.SizeofUcred))
		n, _, _, _, err := unix.Recvmsg(ends[0], text, control, unix.MSG_DONTWAIT)
		if err == nil {
			messages, err := unix.ParseSocketControlMessage(control)
			require.NoError(t, err)
			writer, err := unix.ParseUnixCredentials(&messages[0])
			require.NoError(t, err)
			written[writer.Pid] += string(text[:n])
		}

		all := strings.Join(slices.Collect(maps.Values(written)), "\n")
		return strings.Count(all, "gc 1 @") == 2 && strings.Contains(all, "GOGC=off")
	})
}

// copyProgram copies the locker binary into an otherwise empty directory, and returns its path. It
// runs cp because if this process wrote the file, children forked by other tests could briefly
// inherit the descriptor, and executing the file would fail with ETXTBSY.
func copyProgram(t *testing.T) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "locker")
	require.NoError(t, exec.Command("cp", program, path).Run())
	return path
}

// unshare returns a command that runs unshare(1) as root in a new user namespace, and in the
// further namespaces that flags select.
func unshare(flags []string, args ...string) *exec.Cmd {
	asRoot := []string{"--user", "--map-root-user"}
	return exec.Command("unshare", slices.Concat(asRoot, flags, args)...)
}

// skipUnlessRuns skips the test if a command from [unshare] fails on this machine.
func skipUnlessRuns(t *testing.T, probe *exec.Cmd) {
	t.Helper()
	out, err := probe.CombinedOutput()
	if err != nil {
		t.Skipf("namespaces are unavailable: %v: %s", err, out)
	}
}

// A binary built with CGO_ENABLED=0, as docs/command.md recommends for a scratch image, needs no
// other files.
func TestStart_EmptyImage(t *testing.T) {
	t.Parallel()
	if *raceBinary {
		t.Skip("the race detector needs cgo")
	}
	skipUnlessRuns(t, unshare(nil, "chroot", "/", "true"))

	image := filepath.Dir(copyProgram(t))
	cmd := unshare(nil, "chroot", image, "/locker", "run", etcdtest.NewName(), "--", "/locker", "version")
	p := launch(t, cmd, machines)
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "locker ")
}

// `locker run` works in a new PID namespace, where its process group's leader isn't visible.
func TestStart_Namespace(t *testing.T) {
	t.Parallel()
	namespaces := []string{"--pid", "--fork"}
	skipUnlessRuns(t, unshare(namespaces, "true"))

	p := launch(t, unshare(namespaces, program, "run", etcdtest.NewName(), "--", "true"), machines)
	require.Zero(t, p.status(t))
}

// systemd passes a service its PID in environment variables. Where they hold the PID of
// `locker run`, the command sees its own PID instead. Other PIDs are unchanged.
func TestStart_Systemd(t *testing.T) {
	t.Parallel()
	for set, want := range map[string]string{
		"WATCHDOG_PID=$$ LISTEN_PID=1 LISTEN_PIDFDID=7": "0 1 7 \n",
		// LISTEN_PIDFDID would identify the wrong process, so it is unset.
		"WATCHDOG_PID=$$ LISTEN_PID=$$ LISTEN_PIDFDID=7":   "0 own none \n",
		"WATCHDOG_PID=$$ LISTEN_PID=1 SYSTEMD_EXEC_PID=$$": "0 1 none own\n",
	} {
		script := `export ` + set + `; exec "$0" run "$1" -- sh -c '
			[ $LISTEN_PID = $$ ] && LISTEN_PID=own; [ "$SYSTEMD_EXEC_PID" = $$ ] && SYSTEMD_EXEC_PID=own
			echo "$((WATCHDOG_PID - $$)) $LISTEN_PID ${LISTEN_PIDFDID-none} $SYSTEMD_EXEC_PID"'`
		p := launch(t, shell(script, program, etcdtest.NewName()), machines)
		require.Zero(t, p.status(t))
		require.Equal(t, want, p.all(t))
	}
}

// A command runs without /proc, as in a bare chroot. If it is killed, the rest of its process group
// is terminated promptly.
func TestStart_NoProc(t *testing.T) {
	t.Parallel()
	namespaces := []string{"--mount"}
	skipUnlessRuns(t, unshare(namespaces, "sh", "-c", "mount -t tmpfs none /proc"))

	script := `mount -t tmpfs none /proc; exec "$0" run "$1" -- sh -c 'sleep 300 & echo runs; kill -KILL $$'`
	p := launch(t, unshare(namespaces, "sh", "-c", script, program, etcdtest.NewName()), machines)
	require.Equal(t, exitSignal(unix.SIGKILL), p.status(t))
	require.Contains(t, p.all(t), "runs\n")
}

// If PATH is unset, the command is looked up in the default directories, as with execvp.
func TestStart_NoPath(t *testing.T) {
	t.Parallel()
	p := launch(t, shell(`unset PATH; exec "$0" run "$1" -- env`, program, etcdtest.NewName()), machines)
	require.Zero(t, p.status(t))
	require.NotContains(t, p.all(t), "PATH=")
}

// A script without a #! line runs, as it does under nohup and flock.
func TestStart_Script(t *testing.T) {
	t.Parallel()
	p := start(t, machines, "run", etcdtest.NewName(), "--", executable(t, `echo "it runs $1"; exit 4`), "well")
	require.Equal(t, 4, p.status(t))
	require.Equal(t, "it runs well\n", p.all(t))
}

// A command that can't be executed is reported before waiting for the lock.
func TestStart_NotExecutable(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	hold(t, name)

	for command, want := range map[string]struct {
		status  int
		message string
	}{
		executable(t, "#!/no/such/interpreter -x\n"): {exitNoCommand, "bad interpreter: /no/such/interpreter: "},
		executable(t, "#!/bin/sh\r\necho hi\r\n"):    {exitNoCommand, `bad interpreter: "/bin/sh\r": script has Windows (CRLF) line endings`},
		executable(t, "#!/etc/passwd\n"):             {exitNotRun, "/etc/passwd"},
		"/etc/passwd":                                {exitNotRun, "/etc/passwd"},
		"/etc":                                       {exitNotRun, "/etc"},
		"cat x | less":                               {exitNoCommand, "to run a shell command line, use sh -c"},
	} {
		p := start(t, machines, "run", name, "--", command)
		require.Equal(t, want.status, p.status(t), command)
		require.Contains(t, p.all(t), want.message)
	}
}

// executable writes text to a new executable file, and returns its path.
func executable(t *testing.T, text string) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), fmt.Sprint("job", len(text)))
	require.NoError(t, os.WriteFile(path, []byte(text), 0o700))
	return path
}
