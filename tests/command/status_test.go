package command

import (
	"net/http"
	"net/http/httptest"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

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
		"killed":             {machines, "run NAME -- sh -c 'kill -KILL $$'", 128 + 9, ""},
		"tried":              {machines, "run -try " + busy + " -- true", 75, "held by the holder"},
		"waited":             {machines, "run -wait 5s " + busy + " -- true", 75, `held by "the holder"`},
		"one of two":         {machines, "run -try NAME " + busy + " -- true", 75, "held by the holder"},
		"not found":          {machines, "run NAME -- no-such-command", 127, "no-such-command"},
		"not executable":     {machines, "run NAME -- /dev/null", 126, "/dev/null"},
		"unreachable":        {nowhere, "--command-timeout 1s run NAME -- true", 69, "is not responding at http://" + closed},
		"timeout":            {nowhere, "--command-timeout 1h run -wait 100ms NAME -- true", 69, "is not responding"},
		"user, timeout":      {nowhere, "--user a:b --dial-timeout 1h --command-timeout 1h run -wait 100ms NAME -- true", 69, "is not responding"},
		"a web server":       {[]string{web.URL}, "--command-timeout 1s run NAME -- true", 69, "found a web server instead of etcd at " + web.URL},
		"refused":            {nowhere, "run -wait 3s NAME -- true", 69, "connection refused"},
		"user, port closed":  {nowhere, "--user a:b run -wait 3s NAME -- true", 69, "connection refused"},
		"user, dial timeout": {nowhere, "--user a:b --dial-timeout 1s run -wait 3s NAME -- true", 69, "is not responding at http://" + closed + ": dial tcp " + closed + ": connect: connection refused"},
		"no command":         {machines, "run NAME", 64, "expected NAME... -- COMMAND"},
		// Flock's syntax.
		"no dashes":          {machines, "run NAME backup --all", 64, "expected NAME... -- COMMAND"},
		"no name":            {machines, "run -- true", 64, "missing lock name or command"},
		"empty name":         {machines, "run $UNSET -- echo hello -- true", 64, "missing lock name or command"},
		"flag after name":    {machines, "run NAME -try -- true", 64, "flag -try must come before"},
		"unknown flag":       {machines, "run -frob NAME -- true", 64, "frob"},
		"unknown command":    {machines, "frob", 64, "frob"},
		"nothing":            {machines, "", 64, "SYNOPSIS"},
		"try and wait":       {machines, "run -try -wait 1s NAME -- true", 64, "mutually exclusive"},
		"grace":              {machines, "run -grace 7s NAME -- true", 64, "at most"},
		"ttl":                {machines, "run -ttl 1500ms NAME -- true", 64, "whole number of seconds"},
		"name given twice":   {machines, "run NAME NAME -- true", 64, "duplicate lock name"},
		"invalid name":       {machines, "run NAME/.waiting/x -- true", 64, "invalid lock name"},
		"no certificate":     {machines, "--cacert /nonexistent list", 64, "/nonexistent"},
		"no password":        {machines, "--user somebody list", 64, "password"},
		"free lock":          {machines, "get NAME", 1, "not found"},
		"nothing to release": {machines, "release -force NAME", 1, "is free"},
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
