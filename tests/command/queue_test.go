package command

import (
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Concurrent runs with the same name each get a turn, and never overlap.
func TestQueue(t *testing.T) {
	t.Parallel()
	const runs = 20
	dir := t.TempDir()
	name := etcdtest.NewName()
	inside := `mkdir inside || { echo not alone; exit 1; }; echo $LOCKER_TOKEN >> tokens; rmdir inside`

	var all []*process
	for range runs {
		all = append(all, start(t, machines, "run", name, "--", "sh", "-c", "cd "+dir+" && "+inside))
	}
	for _, p := range all {
		require.Zero(t, p.status(t))
	}

	text, err := os.ReadFile(filepath.Join(dir, "tokens"))
	require.NoError(t, err)
	var tokens []int
	for token := range strings.FieldsSeq(string(text)) {
		n, err := strconv.Atoi(token)
		require.NoError(t, err)
		tokens = append(tokens, n)
	}
	require.Len(t, slices.Compact(tokens), runs)
	require.True(t, slices.IsSorted(tokens), "%v", tokens)
}

// Runs that list the same names in different orders don't deadlock, and each holds all its locks.
func TestQueue_SeveralNames(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	a, b := etcdtest.NewName()+"-a", etcdtest.NewName()+"-b"
	inside := `cd ` + dir + ` && mkdir inside && echo "$LOCKER_NAME $LOCKER_TOKEN" && rmdir inside`

	for _, names := range [][]string{{a, b}, {b, a}, {a}, {b, a}, {a, b}} {
		args := slices.Concat([]string{"run"}, names, []string{"--", "sh", "-c", inside})
		p := start(t, machines, args...)
		t.Cleanup(func() { // so that all runs start before the test waits for any
			require.Zero(t, p.status(t))
			words := strings.Fields(p.all(t))
			require.Len(t, words, 2*len(names))
			require.Equal(t, names, words[:len(names)])
		})
	}
}

// If a waiter's lease expires during an outage, it loses only its place in the queue.
func TestQueue_Outage(t *testing.T) {
	t.Parallel()
	network := etcdtest.NewNetwork(t, machines)
	name := etcdtest.NewName()
	l := newLife(t)
	script := l.script() + "trap 'exit 0' USR1; while :; do sleep 0.05; done"
	holder := start(t, machines, "run", name, "--", "sh", "-c", script)
	l.awaitStart(t)

	p := start(t, network.Endpoints(), "--command-timeout", "1m",
		"run", "-ttl", "2s", "-value", "second", name, "--", "true")
	awaitFirstWaiter(t, name, "second")

	network.Swallow()
	awaitList(t, name, `"waiters":[]`)
	network.Heal()
	awaitFirstWaiter(t, name, "second")

	holder.signal(t, unix.SIGUSR1)
	require.Zero(t, p.status(t))
}

// A run that is waiting for one lock doesn't hold the locks that sort after it, since that could
// deadlock two runs.
func TestQueue_LaterNames(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	hold(t, name+"-b")
	start(t, machines, "run", "-value", "second", name+"-a", name+"-b", name+"-c", "--", "true")
	awaitFirstWaiter(t, name+"-b", "second")

	expectStatus(t, exitBusy, "run", "-try", name+"-a", "--", "true")
	expectStatus(t, 0, "run", "-wait", "20", name+"-c", "--", "true")
}

// A run that loses one lock while it waits for the next starts over instead of continuing to wait.
func TestQueue_Lost(t *testing.T) {
	t.Parallel()
	a, b := etcdtest.NewName()+"-a", etcdtest.NewName()+"-b"
	holder := hold(t, b)
	p := start(t, machines, "run", "-verbose", "-ttl", "5", "-value", "second", a, b, "--", "echo", "it runs")
	awaitFirstWaiter(t, b, "second")

	_, err := etcdtest.Connect(t, machines).Delete(t.Context(), a)
	require.NoError(t, err)
	p.awaitOutput(t, "retrying: ")

	holder.signal(t, unix.SIGTERM)
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "it runs\n")
}

// -wait acquires a lock that is released in time, and -try acquires one that is free.
func TestQueue_WaitAndTry(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	l := newLife(t)
	start(t, machines, "run", name, "--", "sh", "-c", l.script()+"sleep 1")
	l.awaitStart(t)

	expectStatus(t, 0, "run", "-wait", "30s", name, "--", "true")
	expectStatus(t, 0, "run", "-try", name, "--", "true")
}
