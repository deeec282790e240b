package connect

import (
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
)

// resolve returns the settings and the remaining arguments for a command line, environment and
// configuration file.
func resolve(t *testing.T, args []string, env map[string]string, file string) (*Settings, []string) {
	useConfigFile(t, file)
	for _, name := range []string{"ETCDCTL_ENDPOINTS", "ETCDCTL_USER", "ETCDCTL_PASSWORD"} {
		t.Setenv(name, env[name])
	}

	c := new(Settings)
	flags := c.Flags()
	require.NoError(t, flags.Parse(args))
	require.NoError(t, c.Complete())
	return c, flags.Args()
}

// tlsSettings returns the settings that concern TLS, for comparison.
func tlsSettings(s *Settings) []any {
	return []any{s.cacert, s.cert, s.key, s.insecureTransport, s.skipVerify}
}

// A printed command addresses the same cluster wherever it is pasted, and contains no password. In
// the original environment it also authenticates as before, unless the password was given on the
// command line.
func TestCommand(t *testing.T) {
	const production = "ETCDCTL_ENDPOINTS=production:1\nETCDCTL_USER=ops:production-secret"

	// A printed command has absolute paths, which on Windows start with a drive letter.
	root, err := filepath.Abs("/")
	require.NoError(t, err)
	tlsFiles := "-cacert " + root + "ca -cert " + root + "c -key " + root + "k"

	for what, test := range map[string]struct {
		args     string
		env      map[string]string
		file     string
		password string // the password that the pasted command uses
	}{
		"the default":           {},
		"a flag":                {args: "-endpoints staging:1,[::1]:2", file: production},
		"a password in a flag":  {args: "-endpoints staging:1 -user ops:secret", file: production},
		"a separate password":   {args: "-endpoints staging:1 -user ops -password secret"},
		"another user":          {args: "-user dev:secret", file: production},
		"TLS":                   {args: "-endpoints staging:1 " + tlsFiles + " -insecure-transport=false -insecure-skip-tls-verify"},
		"variables":             {env: map[string]string{"ETCDCTL_ENDPOINTS": "staging:1", "ETCDCTL_USER": "ops:secret"}, password: "secret"},
		"a password variable":   {env: map[string]string{"ETCDCTL_USER": "a:b", "ETCDCTL_PASSWORD": "secret"}, password: "secret"},
		"the file":              {file: production, password: "production-secret"},
		"a file with two lines": {file: "ETCDCTL_USER=ops\nETCDCTL_PASSWORD=secret", password: "secret"},
	} {
		t.Run(what, func(t *testing.T) {
			const name = "-force $(id)"
			c, _ := resolve(t, strings.Fields(test.args), test.env, test.file)
			user, _ := c.credentials()
			line := c.Command("list", name)
			require.NotContains(t, line, "secret")
			args := shelltest.Expand(t, "sh", []string{strings.TrimPrefix(line, "locker list ")})

			pasted, rest := resolve(t, args, test.env, test.file)
			require.Equal(t, []string{name}, rest)
			pastedUser, password := pasted.credentials()
			require.Equal(t, []string{user, test.password}, []string{pastedUser, password})
			require.Equal(t, tlsSettings(c), tlsSettings(pasted))

			otherEnv := map[string]string{"ETCDCTL_ENDPOINTS": "other:1"}
			elsewhere, _ := resolve(t, args, otherEnv, "ETCDCTL_ENDPOINTS=other:2")
			if c.endpoints == "" {
				c.endpoints = defaultEndpoints
			}
			require.Equal(t, c.endpoints, elsewhere.endpoints)
		})
	}
}
