package command

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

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
	expectStatus(t, 0, "run", "-value", "db-2:7", "-once", "4711", name+"/build", "--", "true")
	defer forget(t, name+"/build")

	// A user without permission for NAME/.once/run records only the tick.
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

// On a terminal, `locker list` prints one line per client, and fits in 80 columns.
func TestList_Terminal(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	list := func() string {
		master, slave := newTerminal(t)
		p := launchOn(t, master, slave, program, "list", name)
		require.Zero(t, p.status(t))
		return strings.ReplaceAll(p.all(t), "\r", "")
	}
	words := func(list string) string {
		list = strings.ReplaceAll(list, name, "NAME")
		return regexp.MustCompile(` +`).ReplaceAllString(list, " ")
	}

	c, err := locker.New(machines, 5, 60, t.Context())
	require.NoError(t, err)
	defer c.Close()
	require.NoError(t, c.Lock(name+"/a", "web-1.eu-west-1.example.com:47110", nil).Err)
	waiting := "NAME/a held by web-1.eu-west-1.example.com:47110\n"
	for i := range 12 {
		value := fmt.Sprint("web\x1b", i)
		start(t, machines, "run", "-value", value, name+"/a", "--", "true")
		awaitList(t, name, fmt.Sprintf(`"value":"web\u001b%d"`, i))
		if i < 10 {
			waiting += fmt.Sprintf("NAME/a waiting: \"web\\x1b%d\"\n", i)
		}
	}

	printed := list()
	require.Equal(t, waiting+"NAME/a 2 more waiting\n", words(printed))
	for line := range strings.Lines(printed) {
		require.LessOrEqual(t, len(line), 80+len("\n"))
	}

	// Every other kind of holder and waiter gets a line too.
	name = etcdtest.NewName()
	_, err = etcdtest.Connect(t, machines).Put(t.Context(), name, "by hand")
	require.NoError(t, err)

	hold(t, "-s", "-value", "r", name+"/b")
	start(t, machines, "run", "-x", "-value", "w", name+"/b", "--", "true")
	awaitFirstWaiter(t, name, "w")

	hold(t, "-n", "1", "-value", "s", name+"/c")
	start(t, machines, "run", "-n", "1", "-value", "t", name+"/c", "--", "true")
	awaitFirstWaiter(t, name, "t")

	sharing, stop := context.WithCancel(t.Context())
	defer stop()
	began := make(chan bool)
	go c.Share(sharing, name+"/d", "web-3", 1, func(ctx context.Context, _ int, _ int64) error {
		close(began)
		<-ctx.Done()
		return ctx.Err()
	})
	etcdtest.ReceiveWithin(t, began, soon)

	require.Regexp(t, `^NAME plain lock blocked by a key without a lease: by hand
NAME/b held by reader r
NAME/b waiting: writer w
NAME/c/.slots/#0 held by s
NAME/c/.slots waiting: t
NAME/d/.slots/#0 held by web-3
NAME/d/.slots/replicas/.slots/#\d+ held by web-3
$`, words(list()))
}

// `locker list` quotes a name that contains spaces.
func TestList_Spaces(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName() + " of two words"
	p := start(t, machines, "run", name, "--", program, "list", name)
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "\n\""+name+"\"  ")
}

// The logs that LOCKER_DEBUG=1 enables don't go to standard output.
func TestList_Debug(t *testing.T) {
	t.Parallel()
	var out bytes.Buffer
	cmd := exec.Command(program, "list", "-json", etcdtest.NewName())
	cmd.Env = []string{"LOCKER_DEBUG=1"}
	cmd.Stdout = &out
	p := launch(t, cmd, machines)
	require.Zero(t, p.status(t))
	require.Empty(t, out.String())
}
