package command

import (
	"fmt"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// In `locker run NAME -- pg_dump >db.sql`, the shell truncates the file even if the command doesn't
// run. `locker run` warns about that, but doesn't change its exit status.
func TestEmptiedOutput(t *testing.T) {
	t.Parallel()
	done, busy := etcdtest.NewName(), etcdtest.NewName()
	t.Cleanup(func() { forget(t, done) })
	expectStatus(t, 0, "run", "-once", "2020-02-03", done, "--", "true")
	hold(t, busy)

	for script, emptied := range map[string]bool{
		`"$0" run -once 2020-02-03 "$1" -- echo dump >"$3"`:                      true,
		`"$0" run -try -busy-status 0 "$2" -- echo dump >"$3"`:                   true,
		`set -o pipefail; "$0" run -try -busy-status 0 "$2" -- echo | cat >"$3"`: true,
		`"$0" run -try -busy-status 0 "$2" -- echo | tee /dev/null | cat >"$3"`:  true,
		`"$0" run -once 2020-02-03 "$1" -- echo dump >>"$3"`:                     false,
		`"$0" run -once 2020-02-03 "$1" -- echo dump | cat >>"$3"`:               false,
		`"$0" run -once 2020-02-03 "$1" -- echo dump | cat`:                      false,
		`"$0" run -once 2020-02-03 "$1" -- sh -c 'echo dump >"$0"' "$3"`:         false,
		`"$0" run "$1-free" -- true >"$3"`:                                       false,
		`(exec >"$3"; "$0" run -once 2020-02-03 "$1" -- echo dump; true)`:        false, // a script's log
		`("$0" run -once 2020-02-03 "$1" -- echo; true) | cat >"$3"`:             false,
		// A process that reads its own output forms a pipeline with no end.
		`exec 4<> <(:); sleep 300 <&4 >&4 & "$0" run -once 2020-02-03 "$1" -- echo >&4; kill $!`: false,
	} {
		file := filepath.Join(t.TempDir(), "db.sql")
		p := launch(t, shell(script, program, done, busy, file), machines)
		require.Zero(t, p.status(t), script)

		if emptied {
			warning := "locker: the command did not run, but the shell's redirection already truncated " + file + "; " +
				"to avoid this, redirect inside the command: -- sh -c 'COMMAND >FILE'\n"
			require.Equal(t, warning, p.all(t), script)
		} else {
			require.Empty(t, p.all(t), script)
		}
	}
}

// A subcommand fails if it can't write its output.
func TestOutput_Full(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	put, err := etcdtest.Connect(t, machines).Put(t.Context(), name, "by hand")
	require.NoError(t, err)

	release := fmt.Sprint("release -force -token ", put.Header.Revision)
	for _, args := range []string{"list", "get", release} {
		p := launch(t, shell(`exec "$0" `+args+` "$1" >/dev/full`, program, name), machines)
		require.Equal(t, exitOther, p.status(t), args)
		require.Contains(t, p.all(t), "no space left on device")
	}
}
