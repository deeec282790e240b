package command

import (
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// onScreen runs `locker` on a terminal, and returns its output.
func onScreen(t *testing.T, args ...string) string {
	t.Helper()
	master, slave := newTerminal(t)
	p := launchOn(t, master, slave, append([]string{program}, args...)...)
	p.status(t)
	return strings.ReplaceAll(p.all(t), "\r", "")
}

// Under watch(1), `locker list` uses its terminal format. If watch(1) runs a script that pipes the
// output, the script still gets the table.
func TestList_Watched(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("locker needs /proc to recognize watch(1)")
	}

	bash, err := exec.LookPath("bash")
	require.NoError(t, err)
	watch := filepath.Join(t.TempDir(), "watch")
	require.NoError(t, os.Symlink(bash, watch))

	name := etcdtest.NewName()
	hold(t, "-value", "db-2:4711", name)
	list := func(script string) string {
		p := launch(t, exec.Command(watch, "-c", script, program, name), machines)
		require.Zero(t, p.status(t))
		return p.all(t)
	}

	want := onScreen(t, "list", name)
	require.Equal(t, name+"  held by db-2:4711\n", want)
	require.Equal(t, want, list(`shown=$(sh -c '"$0" list "$1"; :' "$0" "$1" 2>&1); echo "$shown"`))
	require.Contains(t, list(`shown=$(sh -c '"$0" list "$1" | cat' "$0" "$1" 2>&1); echo "$shown"`), "TOKEN")

	p := start(t, machines, "list", "-clients", name)
	require.Zero(t, p.status(t))
	require.Equal(t, want, p.all(t))
}

// On a terminal, `locker list` shows which jobs have run and when. Scripts get jobs only with
// -jobs.
func TestList_Jobs(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	require.Zero(t, start(t, machines, "run", "-value", "db-2:7", "-once", "4711", name+"/build", "--", "true").status(t))
	defer forget(t, name+"/build")

	// Client.Once writes only the tick.
	_, err := etcdtest.Connect(t, machines).Put(t.Context(), name+"/mail/.once", "2026-05-01T00:00:00Z")
	require.NoError(t, err)
	defer forget(t, name+"/mail")

	lines := func(args ...string) string {
		p := start(t, machines, slices.Concat([]string{"list"}, args, []string{name + "/"})...)
		require.Zero(t, p.status(t))
		return strings.ReplaceAll(p.all(t), name, "NAME")
	}

	screen := strings.ReplaceAll(onScreen(t, "list", name+"/"), name, "NAME")
	require.Regexp(t, `^NAME/build  last success: 20\d\d-\d\d-\d\d \d\d:\d\d by db-2:7
NAME/mail   last success: for 2026-05-01\S*
$`, screen)

	table := `^NAME +LAST FINISHED RUN\nNAME/build  20.* by db-2:7\nNAME/mail   for 2026-05-01\S*\n$`
	require.Regexp(t, table, lines("-jobs"))
	records := `^{"name":"NAME/build","tick":"4711","began":"20.*","ended":"20.*","value":"db-2:7"}\n` +
		`{"name":"NAME/mail","tick":"2026-05-01\S*"}\n$`
	require.Regexp(t, records, lines("-jobs", "-json"))
	require.Regexp(t, `^4711, finished 20.* by db-2:7\n$`, onScreen(t, "get", name+"/build/.once"))

	require.NotContains(t, lines(), "NAME/")
	require.Empty(t, lines("-json"))
}

// `locker list` accepts glob patterns, and suggests the full name to a user who omits its prefix.
// On a terminal, names are quoted so that they can be pasted into a shell.
func TestList_Similar(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	hold(t, name+"/db/nightly-backup $(id)")
	full := "'" + name + "/db/nightly-backup $(id)'"

	for _, pattern := range []string{name + "/*", name + "/*/nightly*", name} {
		require.Contains(t, onScreen(t, "list", pattern), full+"  held by ", pattern)
	}
	require.NotContains(t, onScreen(t, "list", name+"/*daily"), "held by")

	for _, part := range []string{name + "/Nightly-Backup $", "nightly-backup $(id)*"} {
		require.Contains(t, onScreen(t, "list", part), full, part)
		p := start(t, machines, "list", part)
		require.Zero(t, p.status(t))
		require.Equal(t, 1, strings.Count(p.all(t), "\n"), "a script must get only the table header")
	}
	require.Contains(t, onScreen(t, "get", "nightly-backup $(id)"), "not found; similar names: "+full)

	hold(t, name+"-x/1", name+"-x/2", name+"-x/3", name+"-x/4", name+"-x/5", name+"-x/6")
	require.Regexp(t, "similar names: (\\S+, ){5}and others\n$", onScreen(t, "get", "my/"+name+"-X"))

	require.Contains(t, onScreen(t, "list", name+"-none"), "no locks or jobs found with prefix "+name+"-none\n")
}

// `locker list` marks a holder as unresponsive if its lease hasn't been renewed for a while.
func TestList_Unresponsive(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	etcd := etcdtest.Connect(t, machines)
	deadHolder(t, etcd, name, 20)

	require.Equal(t, name+"  held by dead\n", onScreen(t, "list", name))
	etcdtest.EventuallyWithin(t, soon, "the holder is marked unresponsive", func() bool {
		return strings.HasPrefix(onScreen(t, "list", name), name+"  held by dead, unresponsive 1")
	})
}
