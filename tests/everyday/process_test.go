package everyday

import (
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

	// Omitting the debug information speeds up the linker.
	path := filepath.Join(t.TempDir(), "locker")
	build := exec.Command("go", "build", "-C", "../..", "-ldflags=-w", "-o", path, "./cmd/locker")
	out, err := build.CombinedOutput()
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
func startProcess(t *testing.T, argv, env []string, onTerminal bool) (*process, error) {
	cmd := exec.CommandContext(t.Context(), argv[0], argv[1:]...)
	cmd.Env = env
	cmd.WaitDelay = progress
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true, Setctty: onTerminal}
	p := &process{
		cmd:    cmd,
		stdout: output{changed: make(chan struct{}, 1)},
		stderr: output{changed: make(chan struct{}, 1)},
		exited: make(chan struct{}),
	}

	drain := func() {}
	if onTerminal {
		master, slave, err := openTerminal()
		if err != nil {
			return nil, err
		}
		defer slave.Close()

		p.stdin = master
		cmd.Stdin = slave
		cmd.Stdout = slave
		cmd.Stderr = slave
		drain = func() { io.Copy(&p.stdout, master) } // fails with EIO once the process has exited
	} else {
		stdin, err := cmd.StdinPipe()
		if err != nil {
			return nil, err
		}

		p.stdin = stdin
		cmd.Stdout = &p.stdout
		cmd.Stderr = &p.stderr
	}

	if err := cmd.Start(); err != nil {
		p.stdin.Close()
		return nil, err
	}
	go func() {
		defer close(p.exited)
		defer p.stdin.Close()
		drain()
		cmd.Wait()
	}()
	t.Cleanup(func() { <-p.exited }) // the test's context is canceled first, which kills the process
	return p, nil
}

// errorf returns an error that includes the command line and the end of the output.
func (p *process) errorf(format string, args ...any) error {
	problem := fmt.Sprintf(format, args...)
	line := strings.Join(p.cmd.Args[1:], " ")
	return fmt.Errorf("%s (arguments %q, stdout %q, stderr %q)", problem, line, p.stdout.tail(), p.stderr.tail())
}

// signalStatus returns the status that a shell reports for death by a signal.
func signalStatus(signal syscall.Signal) int { return 128 + int(signal) }

// exit expects the process to exit in time with one of the statuses. Death by a signal counts as
// its [signalStatus].
func (p *process) exit(within time.Duration, statuses ...int) error {
	select {
	case <-p.exited:
	case <-time.After(within):
		return p.errorf("did not exit within %v", within)
	}

	status := p.cmd.ProcessState.ExitCode()
	if s := p.cmd.ProcessState.Sys().(syscall.WaitStatus); s.Signaled() {
		status = signalStatus(s.Signal())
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
		isMissing := func(word string) bool { return !strings.Contains(stdout, word) }
		return !slices.ContainsFunc(words, isMissing)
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

// tail returns the end of the output, for an error message.
func (o *output) tail() string {
	const maxBytes = 400
	text := o.String()
	return text[max(0, len(text)-maxBytes):]
}

// openTerminal opens a Linux pseudoterminal.
func openTerminal() (master, slave *os.File, err error) {
	master, err = os.OpenFile("/dev/ptmx", os.O_RDWR|unix.O_NOCTTY, 0)
	if err != nil {
		return nil, nil, err
	}

	slave, err = openSlave(master)
	if err != nil {
		return nil, nil, errors.Join(err, master.Close())
	}
	return master, slave, nil
}

// openSlave unlocks a pseudoterminal, sets its size, and opens the end that a process uses.
func openSlave(master *os.File) (*os.File, error) {
	// The ioctl numbers are spelled out because package unix defines them only on Linux, and build
	// constraints don't apply when .ci/everyday names the files.
	const (
		tiocsptlck = 0x40045431
		tiocgptn   = 0x80045430
	)

	fd := int(master.Fd())
	number, err := unix.IoctlGetInt(fd, tiocgptn)
	if err != nil {
		return nil, err
	}
	if err := unix.IoctlSetPointerInt(fd, tiocsptlck, 0); err != nil {
		return nil, err
	}
	if err := unix.IoctlSetWinsize(fd, unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 120}); err != nil {
		return nil, err
	}

	return os.OpenFile(fmt.Sprint("/dev/pts/", number), os.O_RDWR|unix.O_NOCTTY, 0)
}
