package command

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// awaitList blocks until the output of `locker list -json NAME` contains text.
func awaitList(t *testing.T, name, text string) {
	t.Helper()
	etcdtest.EventuallyWithin(t, soon, "the list contains "+text, func() bool {
		p := start(t, machines, "list", "-json", name)
		return p.status(t) == 0 && strings.Contains(p.all(t), text)
	})
}

// awaitFirstWaiter blocks until the waiter with the given value is at the head of a lock's queue.
// It considers every lock whose name starts with name.
func awaitFirstWaiter(t *testing.T, name, value string) {
	t.Helper()
	awaitList(t, name, `"waiters":[{"value":"`+value+`"`)
}

func TestListGetWatchRelease(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	l := newLife(t)
	watching := start(t, machines, "watch", "-json", name)
	watching.awaitOutput(t, `"held":false`)
	forPeople := start(t, machines, "watch", name)
	forPeople.awaitOutput(t, "is free")

	// The value contains a terminal escape sequence.
	p := start(t, machines, "run", "-value", "a\x1b[31mlien", "-ttl", "3s", name, "--", "sh", "-c", stubborn(l))
	l.awaitStart(t)
	watching.awaitOutput(t, `"value":"a\u001b[31mlien"`)
	forPeople.awaitOutput(t, `is held by "a\x1b[31mlien"`)
	next := start(t, machines, "run", "-value", "next", name, "--", "true")
	awaitFirstWaiter(t, name, "next")

	get := start(t, machines, "get", name)
	require.Zero(t, get.status(t))
	require.Equal(t, "a\x1b[31mlien\n", get.all(t))

	list := start(t, machines, "list", name)
	require.Zero(t, list.status(t))
	require.Contains(t, list.all(t), "HOLDER")
	require.NotContains(t, list.all(t), "\x1b")

	rejected := start(t, machines, "release", name)
	require.Equal(t, exitUsage, rejected.status(t))
	require.Contains(t, rejected.all(t), "with 1 waiting; to release it, rerun with -force")

	forced := start(t, machines, "release", "-force", name)
	require.Zero(t, forced.status(t))
	require.Contains(t, forced.all(t), "lien")
	watching.awaitOutput(t, `"value":"locker release on `)
	require.Zero(t, next.status(t))

	// The command ignores SIGTERM, and is killed as soon as the loss is noticed.
	require.Equal(t, exitLost, p.status(t))
	l.awaitExit(t)
	watching.awaitOutput(t, `"value":"next"`)
	watching.signal(t, unix.SIGTERM)
}

// `locker get` prints a value verbatim, except that on a terminal it quotes one that contains
// control characters.
func TestGet(t *testing.T) {
	t.Parallel()
	c, err := locker.New(machines, 5, 60, t.Context())
	require.NoError(t, err)
	defer c.Close()

	for value, shown := range map[string]string{
		`{"host":"a\\b","ärger":"é"}`: `{"host":"a\\b","ärger":"é"}`,
		"a\x1b[31mlien\xff\n":         `"a\x1b[31mlien\xff\n"`,
	} {
		name := etcdtest.NewName()
		require.NoError(t, c.Lock(name, value, nil).Err)

		p := start(t, machines, "get", name)
		require.Zero(t, p.status(t))
		require.Equal(t, value+"\n", p.all(t))

		master, slave := newTerminal(t)
		p = launchOn(t, master, slave, program, "get", name)
		require.Zero(t, p.status(t))
		require.Equal(t, shown+"\r\n", p.all(t))
	}
}

// `locker watch` exits when the reader of its output does, even if the lock never changes again.
func TestWatch_NoReader(t *testing.T) {
	t.Parallel()
	p := launch(t, shell(`set -o pipefail; "$0" watch "$1" | grep -m 1 free`, program, etcdtest.NewName()), machines)
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "is free")
}

// `locker watch` reports a semaphore as free only when none of its slots is held.
func TestWatch_Semaphore(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	first := hold(t, "-n", "2", "-value", "first", name)
	p := start(t, machines, "watch", name)
	p.awaitOutput(t, name+" is held by first\n")
	second := hold(t, "-n", "2", "-value", "second", name)
	p.awaitOutput(t, name+" is held by first, second\n")

	first.signal(t, unix.SIGTERM)
	p.awaitOutput(t, name+" is held by second\n")
	require.NotContains(t, p.output.String(), "free")

	second.signal(t, unix.SIGTERM)
	p.awaitOutput(t, name+" is free\n")
}
