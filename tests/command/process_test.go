package command

import (
	"bytes"
	"fmt"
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

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A process is a child process that leads its own process group.
type process struct {
	*exec.Cmd
	network etcdtest.Network // for the test to inject faults into
	output  output           // standard output and standard error
	ended   chan struct{}    // closed once it has exited and ProcessState is set
}

// start starts `locker` with the given endpoints and arguments. When the test finishes, the process
// is killed, but its descendants are not.
func start(t *testing.T, endpoints []string, args ...string) *process {
	t.Helper()
	return launch(t, exec.Command(program, args...), endpoints)
}

// expect runs `locker` to completion, checks its exit status, and matches its output against a
// regular expression. It returns the output.
func expect(t *testing.T, status int, output string, args ...string) string {
	t.Helper()
	p := start(t, machines, args...)
	require.Equal(t, status, p.status(t), args)
	require.Regexp(t, output, p.all(t), args)
	return p.all(t)
}

// expectStatus is like expect, but ignores the output.
func expectStatus(t *testing.T, status int, args ...string) {
	t.Helper()
	p := start(t, machines, args...)
	require.Equal(t, status, p.status(t), args)
}

// hold starts `locker run` with the given arguments, and blocks until its command has started. The
// command keeps running for the rest of the test.
func hold(t *testing.T, args ...string) *process {
	t.Helper()
	command := []string{"--", "sh", "-c", "echo ready; exec sleep 300"}
	p := start(t, machines, slices.Concat([]string{"run"}, args, command)...)
	p.awaitOutput(t, "ready")
	return p
}

// etcdctl is like start, but starts `etcdctl`.
func etcdctl(t *testing.T, endpoints []string, args ...string) *process {
	t.Helper()
	self, err := os.Executable()
	require.NoError(t, err)

	cmd := exec.Command(self, args...)
	cmd.Env = []string{asEtcdctl + "=1"}
	return launch(t, cmd, endpoints)
}

// shell returns a command that runs a bash script. The first of args becomes $0.
func shell(script string, args ...string) *exec.Cmd {
	return exec.Command("bash", append([]string{"-c", script}, args...)...)
}

// replace returns a copy of args with each old string replaced by its new one.
func replace(args []string, oldnew ...string) []string {
	replacer := strings.NewReplacer(oldnew...)
	replaced := slices.Clone(args)
	for i := range replaced {
		replaced[i] = replacer.Replace(replaced[i])
	}
	return replaced
}

// launch is like start, for any command. It collects the output unless cmd.Stdout is set.
func launch(t *testing.T, cmd *exec.Cmd, endpoints []string) *process {
	t.Helper()
	p := &process{Cmd: cmd, ended: make(chan struct{})}

	// The last value of a variable wins, so the caller's environment overrides these.
	defaults := []string{"PATH=" + os.Getenv("PATH"), "ETCDCTL_ENDPOINTS=" + strings.Join(endpoints, ",")}
	p.Env = append(defaults, p.Env...)
	if *raceBinary {
		p.Env = append(p.Env, reportRaces(t))
	}

	if p.Stdout == nil {
		r, w, err := os.Pipe()
		require.NoError(t, err)
		p.Stdout, p.Stderr = w, w
		p.output.read(r)
		defer w.Close()
	}

	if p.SysProcAttr == nil {
		p.SysProcAttr = &syscall.SysProcAttr{Setpgid: true}
	}

	require.NoError(t, p.Start())
	go func() {
		defer close(p.ended)
		p.Wait()
	}()

	t.Cleanup(func() {
		p.Process.Kill()
		<-p.ended
		if t.Failed() {
			t.Logf("%v printed:\n%s", p.Args, p.output.String())
		}
	})
	return p
}

// reportRaces returns an environment entry that makes a process and its descendants report data
// races in files, because they may be killed or have their output discarded. Any report fails the
// test.
func reportRaces(t *testing.T) string {
	dir := t.TempDir()
	t.Cleanup(func() {
		paths, _ := filepath.Glob(filepath.Join(dir, "*"))
		for _, path := range paths {
			report, _ := os.ReadFile(path)
			t.Errorf("%s", report)
		}
	})
	return fmt.Sprintf("GORACE=atexit_sleep_ms=0 log_path='%s'", filepath.Join(dir, "race"))
}

// signal sends a signal to the process alone, not to its group.
func (p *process) signal(t *testing.T, s os.Signal) {
	t.Helper()
	require.NoError(t, p.Process.Signal(s))
}

// status waits for the process to exit, and returns its exit status.
func (p *process) status(t *testing.T) int {
	t.Helper()
	etcdtest.ReceiveWithin(t, p.ended, soon)
	return p.ProcessState.ExitCode()
}

// awaitOutput blocks until the output contains text.
func (p *process) awaitOutput(t *testing.T, text string) {
	t.Helper()
	etcdtest.EventuallyWithin(t, soon, "the process prints "+text, func() bool {
		return strings.Contains(p.output.String(), text)
	})
}

// all waits until the process and its descendants have closed their output, and returns it.
func (p *process) all(t *testing.T) string {
	t.Helper()
	etcdtest.ReceiveWithin(t, p.output.end, soon)
	return p.output.String()
}

// soon is the timeout for waits that have no specific time limit.
const soon = 30 * time.Second

// output collects what processes print.
type output struct {
	end chan struct{} // closed when there is no more output

	mu   sync.Mutex // guards text
	text bytes.Buffer
}

// read collects the output of a pipe or terminal in the background, and closes o.end when there is
// no more.
func (o *output) read(r *os.File) {
	o.end = make(chan struct{})
	go func() {
		defer close(o.end)
		defer r.Close()

		buf := make([]byte, 4096)
		for {
			n, err := r.Read(buf)
			o.mu.Lock()
			o.text.Write(buf[:n])
			o.mu.Unlock()
			if err != nil {
				return
			}
		}
	}()
}

func (o *output) String() string {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.text.String()
}
