package run

import (
	"math/rand/v2"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

func TestSplit_Slips(t *testing.T) {
	for names, want := range map[string]string{
		"cleanup ssh db-2":                "missing -- before ssh: it would be treated as a lock name, and rm would run on this host",
		"a b sudo ssh db-2":               "missing -- before ssh:",
		"cleanup gcloud compute ssh db-2": "missing -- before ssh:",
		"ssh db-2":                        "missing -- before ssh:",
		"cleanup /usr/bin/ssh db-2":       "missing -- before /usr/bin/ssh:",
		"/usr/bin/ssh db-2":               "missing -- before /usr/bin/ssh:",
		"cleanup ./kubectl exec db-0":     "missing -- before ./kubectl:",
		"cleanup kubectl exec db-0":       "missing -- before kubectl:",
		"kubectl exec db-0":               "missing -- before kubectl:",
		"cleanup docker run alpine":       "missing -- before docker:",
		"cleanup docker compose exec db":  "missing -- before docker:",
		"cleanup lxc exec db":             "missing -- before lxc:",
		"cleanup vagrant ssh":             "missing -- before vagrant:",
		"–every 24h cleanup":              "–every starts with a typographic dash",
		"cleanup —try":                    "—try starts with a typographic dash",
		"cleanup — ls":                    "— starts with a typographic dash",
		"\u2212password=secret cleanup":   "\u2212password starts with a typographic dash",
	} {
		args := strings.Fields(names + " -- rm file")
		err := new(Options).split(args)
		require.ErrorContains(t, err, want, names)
		require.ErrorContains(t, err, "-force-names")
		require.Equal(t, exit.Usage, exit.StatusOf(err))

		forced := Options{forceNames: true}
		require.NoError(t, forced.split(args), names)
		require.Equal(t, strings.Fields(names), forced.names)
	}

	err := new(Options).split([]string{"cleanup", "—", "ls"})
	require.ErrorContains(t, err, "typographic dash")
	err = new(Options).split(strings.Fields("cleanup ssh -n db-2 -- ls"))
	require.ErrorContains(t, err, "missing -- before ssh")
}

func TestSplit_Names(t *testing.T) {
	for _, names := range []string{
		"backup", "backup test", "ssh", "docker", "/usr/bin/ssh", "deploy ssh", "deploy docker", "docker registry",
		"docker run", "deploy docker registry", "docker build run tests",
		"web deploy/ssh db", "web /services/ssh db", "2025–2026", "-- –name",
	} {
		var o Options
		require.NoError(t, o.split(strings.Fields(names+" -- ssh db-2 -- ls –l")), names)
		require.Equal(t, strings.Fields(strings.TrimPrefix(names, "--")), o.names)
		require.Equal(t, strings.Fields("ssh db-2 -- ls –l"), o.argv)
	}
}

func TestSplit_ProgramOutsideBin(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("run is not supported on Windows")
	}
	program := filepath.Join(t.TempDir(), "kubectl")
	require.NoError(t, os.WriteFile(program, nil, 0o700))

	err := new(Options).split([]string{"cleanup", program, "exec", "db-0", "--", "ls"})
	require.ErrorContains(t, err, "missing --")
}

func TestSplit_FlagAfterName(t *testing.T) {
	for _, names := range []string{"a -try", "a -s", "a --password=secret", "a kubectl -n prod exec db-0"} {
		err := (&Options{forceNames: true}).split(strings.Fields(names + " -- ls"))
		require.ErrorContains(t, err, "must come before the lock names", names)
		require.NotContains(t, err.Error(), "secret")
	}
}

// The checks only ever reject a command line. They never change what is locked or run.
func TestSplit_NeverReinterprets(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	words := []string{"a", "", "ssh", "docker", "exec", "bin/ssh", "--", "--", "-s", "–s"}
	for range 5000 {
		args := make([]string, random.IntN(7))
		for i := range args {
			args[i] = words[random.IntN(len(words))]
		}

		checked, forced := Options{}, Options{forceNames: true}
		err := checked.split(args)
		if err != nil {
			continue
		}

		require.NoError(t, forced.split(args))
		require.Equal(t, forced.names, checked.names)
		require.Equal(t, forced.argv, checked.argv)
	}
}
