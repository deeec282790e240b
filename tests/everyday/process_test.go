package everyday

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

var prebuilt = flag.String("locker", "", "test the locker binary at this absolute `path` instead of building cmd/locker")

// buildLocker returns the path of the binary under test.
func buildLocker(t *testing.T) string {
	if *prebuilt != "" {
		return *prebuilt
	}
	path := filepath.Join(t.TempDir(), "locker")
	// Omitting the debug information speeds up the linker.
	out, err := exec.Command("go", "build", "-C", "../..", "-ldflags=-w", "-o", path, "./cmd/locker").CombinedOutput()
	require.NoError(t, err, "go build ./cmd/locker:\n%s", out)
	return path
}

// A process is a running locker command. It is killed and waited for when the test is over.
type process struct {
	cmd            *exec.Cmd
	stdin          io.WriteCloser
	stdout, stderr output        // on a terminal, stdout receives both
	exited         chan struct{} // closed when the process has exited and its output is complete
}

// startProcess runs argv in a new session, so that it never uses the developer's terminal. If
// onTerminal is set, it gets a pseudoterminal instead of pipes.
func startProcess(t *testing.T, argv, env []string, onTerminal bool) (_ *process, err error) {
	p := &process{cmd: exec.CommandContext(t.Context(), argv[0], argv[1:]...), exited: make(chan struct{})}
	p.stdout.changed, p.stderr.changed = make(chan struct{}, 1), make(chan struct{}, 1)
	p.cmd.Env, p.cmd.WaitDelay = env, progress
	p.cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: onTerminal}
	drain := func() {}
	if onTerminal {
		master, slave, err := openTerminal()
		if err != nil {
			return nil, err
		}
		defer slave.Close()
		p.stdin, p.cmd.Stdin, p.cmd.Stdout, p.cmd.Stderr = master, slave, slave, slave
		drain = func() { io.Copy(&p.stdout, master) } // fails with EIO once the process has exited
	} else {
		p.cmd.Stdout, p.cmd.Stderr = &p.stdout, &p.stderr
		if p.stdin, err = p.cmd.StdinPipe(); err != nil {
			return nil, err
		}
	}
	if err := p.cmd.Start(); err != nil {
		p.stdin.Close()
		return nil, err
	}
	go func() {
		defer close(p.exited)
		defer p.stdin.Close()
		drain()
		p.cmd.Wait()
	}()
	t.Cleanup(func() { <-p.exited }) // the test's context is canceled first, which kills the process
	return p, nil
}

// errorf returns an error that includes the command line and the end of the output.
func (p *process) errorf(format string, args ...any) error {
	tail := func(o *output) string {
		text := o.String()
		return text[max(0, len(text)-400):]
	}
	return fmt.Errorf("%s (arguments %q, stdout %q, stderr %q)",
		fmt.Sprintf(format, args...), strings.Join(p.cmd.Args[1:], " "), tail(&p.stdout), tail(&p.stderr))
}

// exit expects the process to exit in time with one of the statuses. As in a shell, death by
// signal N is status 128+N.
func (p *process) exit(within time.Duration, statuses ...int) error {
	select {
	case <-p.exited:
	case <-time.After(within):
		return p.errorf("did not exit within %v", within)
	}
	status := p.cmd.ProcessState.ExitCode()
	if s := p.cmd.ProcessState.Sys().(syscall.WaitStatus); s.Signaled() {
		status = 128 + int(s.Signal())
	}
	if !slices.Contains(statuses, status) {
		return p.errorf("exited with status %d, want %v", status, statuses)
	}
	return nil
}

// await blocks until the standard output so far satisfies ok.
func (p *process) await(what string, ok func(stdout string) bool) error {
	ctx, cancel := context.WithTimeout(context.Background(), progress)
	defer cancel()
	for {
		exited := syncutil.Closed(p.exited) // read first, so that no final output is missed
		switch {
		case ok(p.stdout.String()):
			return nil
		case exited:
			return p.errorf("ended (%v) without printing %s", p.cmd.ProcessState, what)
		case ctx.Err() != nil:
			return p.errorf("did not print %s within %v", what, progress)
		}
		select {
		case <-p.stdout.changed:
		case <-p.exited:
		case <-ctx.Done():
		}
	}
}

// prints blocks until the standard output contains all the words.
func (p *process) prints(words ...string) error {
	return p.await(fmt.Sprintf("%q", words), func(stdout string) bool {
		return !slices.ContainsFunc(words, func(word string) bool { return !strings.Contains(stdout, word) })
	})
}

// An output collects what a process prints. It is safe for concurrent use.
type output struct {
	changed chan struct{} // notified after each write

	mu   sync.Mutex
	text strings.Builder // guarded by mu
}

func (o *output) Write(p []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	syncutil.Notify(o.changed)
	return o.text.Write(p)
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}

// openTerminal opens a Linux pseudoterminal. The ioctl numbers are spelled out because package unix
// defines them only on Linux, and build constraints don't apply when .ci/everyday names the files.
func openTerminal() (master, slave *os.File, err error) {
	const tiocsptlck, tiocgptn = 0x40045431, 0x80045430
	if master, err = os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0); err != nil {
		return nil, nil, err
	}
	fd := int(master.Fd())
	number, err := unix.IoctlGetInt(fd, tiocgptn)
	err = cmp.Or(err, unix.IoctlSetPointerInt(fd, tiocsptlck, 0), unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 120}))
	if err == nil {
		slave, err = os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
	}
	if err != nil {
		return nil, nil, errors.Join(err, master.Close())
	}
	return master, slave, nil
}
