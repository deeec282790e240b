package command

import (
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The documented exit statuses. Scripts depend on these numbers, so the tests have their own copy.
const (
	exitNotFound     = 1
	exitUsage        = 64
	exitUnreachable  = 69
	exitOther        = 70
	exitLost         = 74
	exitBusy         = 75
	exitNoPermission = 77
	exitNotRun       = 126
	exitNoCommand    = 127

	// `locker check` follows the Nagios plugin convention.
	checkCritical = 2
	checkUnknown  = 3
)

// diedOfSignal is what [process.status] returns if a signal killed the process itself.
const diedOfSignal = -1

// exitSignal returns the exit status that reports a signal, as a shell does.
func exitSignal(s unix.Signal) int { return 128 + int(s) }

// Every outcome has the expected exit status and message.
func TestStatus(t *testing.T) {
	t.Parallel()
	closed := etcdtest.Refused(t)
	nowhere := []string{"http://" + closed}
	busy := etcdtest.NewName()
	hold(t, "-value", "the holder", busy)
	web := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(web.Close)

	for what, c := range map[string]struct {
		endpoints []string
		args      string // NAME is replaced with a unique lock name
		status    int
		message   string
	}{
		"success":            {machines, "run NAME -- true", 0, ""},
		"command fails":      {machines, "run NAME -- sh -c 'exit 37'", 37, ""},
		"killed":             {machines, "run NAME -- sh -c 'kill -KILL $$'", exitSignal(unix.SIGKILL), ""},
		"tried":              {machines, "run -try " + busy + " -- true", exitBusy, "held by the holder"},
		"waited":             {machines, "run -wait 5s " + busy + " -- true", exitBusy, `held by "the holder"`},
		"one of two":         {machines, "run -try NAME " + busy + " -- true", exitBusy, "held by the holder"},
		"not found":          {machines, "run NAME -- no-such-command", exitNoCommand, "no-such-command"},
		"not executable":     {machines, "run NAME -- /dev/null", exitNotRun, "/dev/null"},
		"unreachable":        {nowhere, "--command-timeout 1s run NAME -- true", exitUnreachable, "is not responding at http://" + closed},
		"timeout":            {nowhere, "--command-timeout 1h run -wait 100ms NAME -- true", exitUnreachable, "is not responding"},
		"user, timeout":      {nowhere, "--user a:b --dial-timeout 1h --command-timeout 1h run -wait 100ms NAME -- true", exitUnreachable, "is not responding"},
		"a web server":       {[]string{web.URL}, "--command-timeout 1s run NAME -- true", exitUnreachable, "found a web server instead of etcd at " + web.URL},
		"refused":            {nowhere, "run -wait 3s NAME -- true", exitUnreachable, "connection refused"},
		"user, port closed":  {nowhere, "--user a:b run -wait 3s NAME -- true", exitUnreachable, "connection refused"},
		"user, dial timeout": {nowhere, "--user a:b --dial-timeout 1s run -wait 3s NAME -- true", exitUnreachable, "is not responding at http://" + closed + ": dial tcp " + closed + ": connect: connection refused"},
		"no command":         {machines, "run NAME", exitUsage, "expected NAME... -- COMMAND"},
		// Flock's syntax.
		"no dashes":          {machines, "run NAME backup --all", exitUsage, "expected NAME... -- COMMAND"},
		"no name":            {machines, "run -- true", exitUsage, "missing lock name or command"},
		"empty name":         {machines, "run $UNSET -- echo hello -- true", exitUsage, "missing lock name or command"},
		"flag after name":    {machines, "run NAME -try -- true", exitUsage, "flag -try must come before"},
		"unknown flag":       {machines, "run -frob NAME -- true", exitUsage, "frob"},
		"unknown command":    {machines, "frob", exitUsage, "frob"},
		"nothing":            {machines, "", exitUsage, "SYNOPSIS"},
		"try and wait":       {machines, "run -try -wait 1s NAME -- true", exitUsage, "mutually exclusive"},
		"grace":              {machines, "run -grace 7s NAME -- true", exitUsage, "at most"},
		"ttl":                {machines, "run -ttl 1500ms NAME -- true", exitUsage, "whole number of seconds"},
		"name given twice":   {machines, "run NAME NAME -- true", exitUsage, "duplicate lock name"},
		"invalid name":       {machines, "run NAME/.waiting/x -- true", exitUsage, "invalid lock name"},
		"no certificate":     {machines, "--cacert /nonexistent list", exitUsage, "/nonexistent"},
		"no password":        {machines, "--user somebody list", exitUsage, "password"},
		"free lock":          {machines, "get NAME", exitNotFound, "not found"},
		"nothing to release": {machines, "release -force NAME", exitNotFound, "is free"},
		"help":               {nil, "help", 0, "EXIT STATUS"},
		"help run":           {nil, "run -h", 0, "LOCKER_TOKEN"},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			line := strings.ReplaceAll(c.args, "NAME", etcdtest.NewName())
			p := launch(t, exec.Command("sh", "-c", `exec "$0" `+line, program), c.endpoints)
			require.Equal(t, c.status, p.status(t))
			require.Contains(t, p.all(t), c.message)
		})
	}
}

// A command that SIGSTOP has paused is not finished: it keeps its lock, still gets signals, and
// determines the exit status. macOS and the BSDs report this stop differently from Linux.
func TestStatus_PausedCommand(t *testing.T) {
	t.Parallel()
	for _, flag := range []string{"-leave-running=false", "-leave-running"} {
		t.Run(flag, func(t *testing.T) {
			t.Parallel()
			l := newLife(t)
			name := etcdtest.NewName()
			p := start(t, machines, "run", flag, name, "--", "sh", "-c",
				"trap 'exit 3' USR1; "+l.script()+"while :; do sleep 0.05; done")
			l.awaitStart(t)
			t.Cleanup(func() {
				if t.Failed() { // the guard may be gone, and l needs /proc to find the shell
					unix.Kill(l.shell, unix.SIGKILL)
				}
			})

			require.NoError(t, unix.Kill(l.shell, unix.SIGSTOP))
			expectStatus(t, exitBusy, "run", "-wait", "5s", name, "--", "true")

			require.NoError(t, unix.Kill(l.shell, unix.SIGCONT))
			p.signal(t, unix.SIGUSR1)
			require.Equal(t, 3, p.status(t))
		})
	}
}
