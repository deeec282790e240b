package proc

import (
	"fmt"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

// If the variable asNamed is set, TestProcessName just prints the name of its process.
const asNamed = "LOCKER_TEST_PROCESS"

// In a container that shares its host's name, Name must not look like a different process on the
// host.
func TestProcessName(t *testing.T) {
	if os.Getenv(asNamed) != "" {
		fmt.Printf("named %s\n", Name(os.Getpid()))
		return
	}

	host, err := os.Hostname()
	require.NoError(t, err)
	if link, _ := os.Readlink("/proc/self/ns/pid"); link != hostPIDNamespace {
		t.Skip("this is a container")
	}
	require.Equal(t, fmt.Sprintf("%s:%d", host, os.Getpid()), Name(os.Getpid()))

	for flags, want := range map[string]string{"": host + `/\d+:1`, "--uts --net": host + ":1"} {
		args := strings.Fields("--user --map-root-user --pid --fork --mount-proc " + flags)
		args = append(args, os.Args[0], "-test.run=^TestProcessName$")
		cmd := exec.Command("unshare", args...)
		cmd.Env = append(os.Environ(), asNamed+"=1")

		out, err := cmd.CombinedOutput()
		if err != nil && !strings.Contains(string(out), "named ") {
			t.Skipf("this system allows no containers: %v: %s", err, out)
		}
		require.Regexp(t, "(?m)^named "+want+"$", string(out))
	}
}

// A process group exists even if all its processes belong to another user, as after sudo. If it is
// in another session, it isn't a background job, and may just have reused the command's PID.
func TestGroup_AnotherUser(t *testing.T) {
	cmd := exec.CommandContext(t.Context(), "sleep", "300")
	cmd.SysProcAttr = &syscall.SysProcAttr{Setsid: true}
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { cmd.Wait() })
	group := cmd.Process.Pid

	// Keeping root as the saved user ID allows the test to switch back.
	const root, nobody = 0, 65534
	err := syscall.Setresuid(nobody, nobody, root)
	if err != nil {
		t.Skipf("only root can switch users: %v", err)
	}
	defer syscall.Setresuid(root, root, root)

	require.Equal(t, []int{-group}, Group(group))
	require.False(t, HasBackgroundJobs(group))
}
