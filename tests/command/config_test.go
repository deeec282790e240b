package command

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A configuration file can set the endpoints for all users of a host.
func TestConfig(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "locker.conf")
	config := "# the locks\nETCDCTL_ENDPOINTS=" + strings.Join(machines, ",") + "\n"
	require.NoError(t, os.WriteFile(path, []byte(config), 0o644))
	run := func(env string, args ...string) (int, string) {
		cmd := exec.Command(program, args...)
		cmd.Env = []string{"LOCKER_CONFIG=" + path, env}
		p := launch(t, cmd, nil)
		return p.status(t), p.all(t)
	}

	status, text := run("A=b", "run", etcdtest.NewName(), "--", "echo", "it runs")
	require.Zero(t, status)
	require.Equal(t, "it runs\n", text)

	nowhere := etcdtest.Refused(t)
	status, text = run("ETCDCTL_ENDPOINTS="+nowhere, "--command-timeout", "1s", "list")
	require.Equal(t, exitUnreachable, status)
	require.Contains(t, text, "is not responding at "+nowhere)

	require.NoError(t, os.WriteFile(path, []byte("ETCDCTL_ENDPOINTS="+nowhere), 0o644))
	status, text = run("A=b", "--command-timeout", "1s", "list")
	require.Equal(t, exitUnreachable, status)
	require.Contains(t, text, "is not responding at "+nowhere+" (set in "+path+")")
}

// An invalid environment variable is ignored if a flag overrides it, or if the subcommand doesn't
// connect to etcd.
func TestConfig_WrongVariable(t *testing.T) {
	t.Parallel()
	for args, want := range map[string]int{
		"help":                           0,
		"list -h":                        0,
		"help run":                       0,
		"version":                        0,
		"list":                           exitUsage,
		"list --command-timeout 5s NAME": 0,
		"--command-timeout 5s list NAME": 0,
	} {
		argv := replace(strings.Fields(args), "NAME", etcdtest.NewName())
		cmd := exec.Command(program, argv...)
		cmd.Env = []string{"ETCDCTL_COMMAND_TIMEOUT=soon"}

		p := launch(t, cmd, machines)
		require.Equal(t, want, p.status(t), args)
		explained := strings.Contains(p.all(t), `ETCDCTL_COMMAND_TIMEOUT="soon": must be a number of seconds`)
		require.Equal(t, want == exitUsage, explained, args)
	}
}

// An endless file is rejected with one line.
func TestConfig_EndlessFiles(t *testing.T) {
	t.Parallel()
	for script, limit := range map[string]string{
		// Should the file be accepted, the missing password keeps locker from dialing the default.
		`ETCDCTL_ENDPOINTS= ETCDCTL_USER=x LOCKER_CONFIG=/dev/zero "$0" get a`: "1 MiB",
		`TZ=/dev/zero "$0" run -every 24h a -- true`:                           "1 MiB",
		`"$0" get -cacert /dev/zero a`:                                         "16 MiB",
		`"$0" get -cert /dev/null -key /dev/zero a`:                            "16 MiB",
		`"$0" get -cert <(yes) -key /dev/null a`:                               "16 MiB",
	} {
		p := launch(t, shell(script, program), machines)
		require.Equal(t, exitUsage, p.status(t), script)
		require.Regexp(t, "^locker: .*/dev/.* exceeds the size limit of "+limit+".*\n$", p.all(t))
	}
}
