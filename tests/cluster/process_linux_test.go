package main

import (
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// TestMain lets the test binary act as the cluster command, which in turn re-executes it for each
// member.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && (os.Args[1] == "member" || os.Args[1] == "-members=1") {
		main()
		return
	}
	etcdtest.Main(m)
}

// The members exit no matter how the command does.
func TestMembersExit(t *testing.T) {
	for how, end := range map[string]func(cmd *exec.Cmd, closeInput func() error) error{
		"end of input": func(_ *exec.Cmd, closeInput func() error) error { return closeInput() },
		"SIGTERM":      func(cmd *exec.Cmd, _ func() error) error { return cmd.Process.Signal(syscall.SIGTERM) },
		"SIGKILL":      func(cmd *exec.Cmd, _ func() error) error { return cmd.Process.Kill() },
	} {
		t.Run(how, func(t *testing.T) {
			cmd := exec.Command("/proc/self/exe", "-members=1", "-dir="+t.TempDir())
			in, err := cmd.StdinPipe()
			require.NoError(t, err)
			out, err := cmd.StdoutPipe()
			require.NoError(t, err)
			require.NoError(t, cmd.Start())

			var started struct{ PIDs []int }
			require.NoError(t, json.NewDecoder(out).Decode(&started))
			require.Len(t, started.PIDs, 1)
			require.True(t, running(started.PIDs[0]))

			require.NoError(t, end(cmd, in.Close))
			cmd.Wait()

			etcdtest.Eventually(t, "the member has exited", func() bool { return !running(started.PIDs[0]) })
		})
	}
}

// running reports whether a process is alive. A zombie, which stays in /proc until its parent reaps
// it, doesn't count.
func running(pid int) bool {
	stat, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	if err != nil {
		return false
	}
	state := stateOf(stat)
	return state != 'Z' && state != 'X'
}
