package connect

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/shelltest"
)

// What the file accepts means the same to a shell, and so do its quotes.
func TestParseConfig_Shell(t *testing.T) {
	var values, parsed []string
	for _, text := range shelltest.RandomTexts(20000) {
		for _, value := range []string{text, "'" + text + "'", `"` + text + `"`} {
			if variables, err := parseConfig("A=" + value); err == nil && !strings.Contains(text, "\n") {
				values, parsed = append(values, strings.TrimSpace(value)), append(parsed, variables["A"])
			}
		}
	}
	require.Greater(t, len(values), 10000)
	script := []string{`""`}
	for i := range values {
		if values[i] == "" {
			values[i] = `""`
		}
	}
	require.Equal(t, parsed, shelltest.Expand(t, "bash", append(script, values...))[1:])
}

func FuzzParseConfig(f *testing.F) {
	f.Add("# comment\nETCDCTL_ENDPOINTS=a:1,b:2\r\n\nETCDCTL_USER='a:b'")
	f.Fuzz(func(t *testing.T, text string) {
		variables, err := parseConfig(text)
		require.True(t, err == nil || variables == nil)
		for name, value := range variables {
			require.True(t, isVariable(name))
			require.NotContains(t, value, "\n")
		}
	})
}

func TestParseConfig(t *testing.T) {
	variables, err := parseConfig("\n# A='\n A=b \r\nEMPTY=\nB=\"it's \\$5\"\nA=c:2379,http://d:1")
	require.NoError(t, err)
	require.Equal(t, map[string]string{"A": "c:2379,http://d:1", "EMPTY": "", "B": "it's $5"}, variables)
	for text, want := range map[string]string{
		"A=b\nB":                 "line 2 is not like NAME=VALUE",
		"export A=b":             "line 1 is not like NAME=VALUE",
		"1A=b":                   "line 1 is not like NAME=VALUE",
		"=b":                     "line 1 is not like NAME=VALUE",
		"A=b c":                  "line 1: write the value of A in single quotes",
		"A=$(id)":                "single quotes",
		"A='it's'":               "single quotes",
		`A="` + "`secret`" + `"`: "single quotes",
		`A="b\"`:                 "single quotes",
		"A='":                    "single quotes",
	} {
		_, err := parseConfig(text)
		require.ErrorContains(t, err, want, text)
		require.NotContains(t, err.Error(), "secret")
	}
}

// A flag overrides its variable, and both override the file, even if they are wrong. The password
// of the file goes only to the endpoints of the file.
func TestConnection_Order(t *testing.T) {
	for what, test := range map[string]struct {
		args []string
		env  map[string]string
		file string
		want Settings
		err  string
	}{
		"nothing":                 {want: Settings{}},
		"the file":                {file: "ETCDCTL_ENDPOINTS=f:1\nETCDCTL_USER=u\nETCDCTL_PASSWORD=p", want: Settings{endpoints: "f:1", user: "u", password: "p", file: "FILE"}},
		"a variable":              {env: map[string]string{"ETCDCTL_ENDPOINTS": "v:1"}, file: "ETCDCTL_ENDPOINTS=f:1\nETCDCTL_USER=u:p", want: Settings{endpoints: "v:1"}},
		"a flag":                  {args: []string{"--endpoints", "a:1"}, env: map[string]string{"ETCDCTL_ENDPOINTS": "wrong"}, file: "wrong", want: Settings{endpoints: "a:1"}},
		"a flag of another kind":  {args: []string{"--user", "a:b"}, file: "ETCDCTL_ENDPOINTS=f:1\nETCDCTL_USER=u\nETCDCTL_PASSWORD=p", want: Settings{endpoints: "f:1", user: "a:b", file: "FILE"}},
		"a wrong variable":        {env: map[string]string{"ETCDCTL_ENDPOINTS": "wrong"}, err: `ETCDCTL_ENDPOINTS="wrong"`},
		"a wrong line":            {file: "wrong", err: "FILE: line 1 is not"},
		"a wrong setting":         {file: "ETCDCTL_COMMAND_TIMEOUT=x", err: `FILE: ETCDCTL_COMMAND_TIMEOUT="x"`},
		"variables of other kind": {file: "ETCDCTL_API=3\nTZ=UTC\nETCDCTL_ENDPOINTS=f:1", want: Settings{endpoints: "f:1", file: "FILE"}},
	} {
		t.Run(what, func(t *testing.T) {
			path := filepath.Join(t.TempDir(), "locker.conf")
			require.NoError(t, os.WriteFile(path, []byte(test.file), 0o600))
			t.Setenv(configVariable, path)
			t.Setenv("ETCDCTL_ENDPOINTS", "")
			for name, value := range test.env {
				t.Setenv(name, value)
			}
			var c Settings
			require.NoError(t, c.Flags().Parse(test.args))
			err := c.Complete()
			if test.err != "" {
				require.ErrorContains(t, err, strings.ReplaceAll(test.err, "FILE", path))
				require.Equal(t, exit.Usage, exit.StatusOf(err))
				return
			}
			require.NoError(t, err)
			require.Equal(t, []any{test.want.endpoints, test.want.user, test.want.password, strings.ReplaceAll(test.want.file, "FILE", path)},
				[]any{c.endpoints, c.user, c.password, c.file})
		})
	}
}

// A password in the file is for those who may read it.
func TestReadConfig_Rights(t *testing.T) {
	path := filepath.Join(t.TempDir(), "locker.conf")
	t.Setenv(configVariable, path)
	_, err := readConfig()
	require.ErrorContains(t, err, path, "a file that was named must exist")
	for text, secret := range map[string]bool{"ETCDCTL_USER=u": false, "ETCDCTL_USER=u:p": true, "ETCDCTL_PASSWORD=p": true} {
		require.NoError(t, os.WriteFile(path, []byte(text), 0o600))
		require.NoError(t, os.Chmod(path, 0o644))
		_, err := readConfig()
		if secret {
			require.ErrorContains(t, err, "chmod o= "+path)
		} else {
			require.NoError(t, err)
		}
		require.NoError(t, os.Chmod(path, 0o640))
		_, err = readConfig()
		require.NoError(t, err)
	}
}
