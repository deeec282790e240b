package command

import (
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

// fullPipe returns a pipe whose buffer is full, so that writes block until the test reads from it.
func fullPipe(t *testing.T) (r, w *os.File) {
	t.Helper()
	r, w, err := os.Pipe()
	require.NoError(t, err)
	t.Cleanup(func() {
		r.Close()
		w.Close()
	})

	size, err := unix.FcntlInt(w.Fd(), unix.F_GETPIPE_SZ, 0)
	require.NoError(t, err)
	_, err = w.Write(make([]byte, size))
	require.NoError(t, err)
	return r, w
}

// A command that is about to lose its lock gets SIGTERM, even if no one reads the messages from
// `locker run`.
func TestGrace_NobodyReads(t *testing.T) {
	t.Parallel()
	for _, what := range []string{"a full pipe", "a closed pipe"} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			r, w := fullPipe(t)
			if what == "a closed pipe" {
				r.Close()
			}

			network := etcdtest.NewNetwork(t, machines)
			l := newLife(t)
			told := filepath.Join(t.TempDir(), "told")
			cmd := exec.Command(program, "run", "-ttl", "5s", etcdtest.NewName(), "--", "sh", "-c",
				l.script()+"exec 2>/dev/null; trap '>"+told+"; exit' TERM; while :; do sleep 0.05; done")
			cmd.Stdout, cmd.Stderr = w, w
			p := launch(t, cmd, network.Endpoints())
			l.awaitStart(t)

			network.Swallow()
			l.awaitExit(t)
			require.FileExists(t, told)

			w.Close()
			p.output.read(r)
			require.Equal(t, exitLost, p.status(t))
		})
	}
}

// Once a command has been sent SIGTERM, it is killed after the grace period, even if etcd starts
// responding again.
func TestGrace_NoReprieve(t *testing.T) {
	t.Parallel()
	network := etcdtest.NewNetwork(t, machines)
	l := newLife(t)
	p := start(t, network.Endpoints(), "run", "-ttl", "5s", "-grace", "2s", etcdtest.NewName(), "--", "sh", "-c",
		l.script()+"trap 'echo told' TERM; while :; do sleep 0.05; done")
	l.awaitStart(t)

	network.Swallow()
	p.awaitOutput(t, "told")
	network.Heal()

	l.awaitExit(t)
	require.Equal(t, exitLost, p.status(t))
	require.Contains(t, p.all(t), "not renewed in time")
}

// If a pause leaves the lease less than the grace period, the message names the pause, and etcd's
// last error if there is one.
func TestGrace_AfterAPause(t *testing.T) {
	t.Parallel()
	const message = `(?m)^locker: sh was terminated: the lease was not renewed in time after the process was paused for \d+s`

	// SIGTERM is due 11 s after the last renewal, and the lock is lost after 18 s. The first
	// keepalive is due after 6.7 s.
	for name, c := range map[string]struct {
		pause   time.Duration
		refuses bool
		suffix  string
	}{
		"etcd has no error": {pause: 11 * time.Second, suffix: `$`},
		"etcd is down":      {pause: 5 * time.Second, refuses: true, suffix: ` \(last attempt: .+\)$`},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			network := etcdtest.NewNetwork(t, machines)
			l := newLife(t)
			cmd := exec.Command(program, "run", "-ttl", "20s", "-grace", "7s", etcdtest.NewName(), "--",
				"sh", "-c", l.script()+"exec sleep 300")
			cmd.Env = []string{"LOCKER_DEBUG=1"}
			p := launch(t, cmd, network.Endpoints())
			l.awaitStart(t)

			if c.refuses {
				network.Each((*etcdtest.Proxy).Refuse)
				network.Cut()
				p.awaitOutput(t, "keepalive failed")
			}
			p.signal(t, unix.SIGSTOP)
			time.Sleep(c.pause)
			if !c.refuses {
				network.Hold() // or a keepalive may save the run as it resumes
			}
			p.signal(t, unix.SIGCONT)

			l.awaitExit(t)
			network.Heal() // lets the release finish
			require.Equal(t, exitLost, p.status(t))
			require.Regexp(t, message+c.suffix, p.all(t))
		})
	}
}

// A program gets one SIGTERM and the grace period, even if the shell that started it exits
// immediately. It is still killed before another client can acquire the lock.
func TestGrace_BehindAShell(t *testing.T) {
	t.Parallel()

	// The program needs longer to save its work than a process that is left behind would get, and
	// then never exits.
	const service = `trap 'echo told; told=1' TERM; echo ready
		until [ "$told" ]; do sleep 0.05; done
		sleep 2 && echo saved; sleep 300`

	for how, c := range map[string]struct{ flags, script string }{
		"a list":                   {script: `sh -c "$0" && true`},
		"a pipeline":               {script: `true | sh -c "$0"`},
		"a separate process group": {script: `set -m; sh -c "$0" & wait`},
		"a separate session":       {script: `setsid sh -c "$0" && true`},
		"a trap":                   {script: `trap 'exit 143' TERM; sh -c "$0" & wait`},
		"-leave-running":           {flags: "-leave-running", script: `sh -c "$0" && true`},
	} {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			network := etcdtest.NewNetwork(t, machines)
			l := newLife(t)
			name := etcdtest.NewName()
			args := strings.Fields("run -ttl 10s -grace 4s " + c.flags)
			args = append(args, name, "--", "bash", "-c", l.script()+c.script, service)
			p := start(t, network.Endpoints(), args...)
			p.awaitOutput(t, "ready")
			overlap := rival(t, name, l)

			network.Swallow()

			requireNoOverlap(t, overlap)
			require.Equal(t, exitLost, p.status(t))
			require.Contains(t, p.all(t), "saved\n")
			require.Equal(t, 1, strings.Count(p.all(t), "told\n"))
		})
	}
}
