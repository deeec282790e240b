package command

import (
	"bytes"
	"context"
	"fmt"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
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

// A key without a lease blocks the lock until it is deleted.
func TestRelease_WithoutLease(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	_, err := etcdtest.Connect(t, machines).Put(t.Context(), name, "by hand")
	require.NoError(t, err)

	require.Equal(t, 75, start(t, machines, "run", "-try", name, "--", "true").status(t))
	list := start(t, machines, "list", name)
	require.Zero(t, list.status(t))
	require.Regexp(t, `(?m) LEASE  WAITING\n\S+ +by hand +\d+ +0 +0$`, list.all(t))

	waiter := start(t, machines, "run", "-value", "waiter", name, "--", "true")
	awaitList(t, name, `"value":"by hand"`)
	awaitList(t, name, `"waiters":[{"value":"waiter"`)
	awaitList(t, name[:len(name)-1], `"plain":true`)

	forced := start(t, machines, "release", "-force", name)
	require.Zero(t, forced.status(t))
	require.Contains(t, forced.all(t), "a key without a lease, with the value by hand; it was deleted")
	require.Zero(t, waiter.status(t))
	require.Zero(t, start(t, machines, "run", "-try", name, "--", "true").status(t))
}

// After a forced release, the previous holder's command is dead before another client acquires the
// lock.
func TestRelease_NoOverlap(t *testing.T) {
	t.Parallel()
	for what, fault := range map[string]func(etcdtest.Network){
		"connected":   func(etcdtest.Network) {},
		"partitioned": func(n etcdtest.Network) { n.Swallow() },
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			n := etcdtest.NewNetwork(t, machines)
			l := newLife(t)
			name := etcdtest.NewName()
			p := start(t, n.Endpoints(), "run", "-ttl", "6s", name, "--", "sh", "-c", stubborn(l))
			etcdtest.ReceiveWithin(t, l.began, soon)
			overlap := rival(t, name, l)
			awaitList(t, name, `"waiters":[{"value":"rival"`)

			fault(n)
			require.Zero(t, start(t, machines, "release", "-force", name).status(t))

			require.False(t, etcdtest.ReceiveWithin(t, overlap, soon))
			require.Equal(t, 74, p.status(t))
		})
	}
}

// An operator can force-release a lock even while etcd is out of space, when etcdctl del also
// works.
func TestRelease_NoSpace(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	l := newLife(t)
	p := start(t, endpoints, "run", "-ttl", "3", "job", "--", "sh", "-c", stubborn(l))
	etcdtest.ReceiveWithin(t, l.began, soon)

	maintenance := pb.NewMaintenanceClient(etcdtest.Connect(t, endpoints).ActiveConnection())
	members, err := etcdtest.Connect(t, endpoints).MemberList(t.Context())
	require.NoError(t, err)
	_, err = maintenance.Alarm(t.Context(), &pb.AlarmRequest{
		Action:   pb.AlarmRequest_ACTIVATE,
		Alarm:    pb.AlarmType_NOSPACE,
		MemberID: members.Members[0].ID,
	})
	require.NoError(t, err)

	forced := start(t, endpoints, "release", "-force", "job")
	require.Zero(t, forced.status(t))
	require.Contains(t, forced.all(t), "it was taken away")
	require.False(t, l.executes(), "release returns after the holder has noticed the loss")
	require.Equal(t, 74, p.status(t))
	get := start(t, endpoints, "get", "job")
	require.Equal(t, 1, get.status(t))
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
	awaitList(t, name, `"waiters":[{"value":"w"`)

	hold(t, "-n", "1", "-value", "s", name+"/c")
	start(t, machines, "run", "-n", "1", "-value", "t", name+"/c", "--", "true")
	awaitList(t, name, `"waiters":[{"value":"t"`)

	sharing, stop := context.WithCancel(t.Context())
	defer stop()
	began := make(chan bool)
	go c.Share(sharing, name+"/d", "web-3", 1, func(ctx context.Context, _ int, _ int64) error {
		close(began)
		<-ctx.Done()
		return ctx.Err()
	})
	etcdtest.ReceiveWithin(t, began, soon)

	require.Regexp(t, `^NAME blocked by a key without a lease: by hand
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
	etcdtest.ReceiveWithin(t, l.began, soon)
	watching.awaitOutput(t, `"value":"a\u001b[31mlien"`)
	forPeople.awaitOutput(t, `is held by "a\x1b[31mlien"`)
	next := start(t, machines, "run", "-value", "next", name, "--", "true")
	awaitList(t, name, `"waiters":[{"value":"next"`)

	get := start(t, machines, "get", name)
	require.Zero(t, get.status(t))
	require.Equal(t, "a\x1b[31mlien\n", get.all(t))

	list := start(t, machines, "list", name)
	require.Zero(t, list.status(t))
	require.Contains(t, list.all(t), "HOLDER")
	require.NotContains(t, list.all(t), "\x1b")

	rejected := start(t, machines, "release", name)
	require.Equal(t, 64, rejected.status(t))
	require.Contains(t, rejected.all(t), "with 1 waiting; to release it, rerun with -force")

	forced := start(t, machines, "release", "-force", name)
	require.Zero(t, forced.status(t))
	require.Contains(t, forced.all(t), "lien")
	watching.awaitOutput(t, `"value":"locker release on `)
	require.Zero(t, next.status(t))

	// The command ignores SIGTERM, and is killed as soon as the loss is noticed.
	require.Equal(t, 74, p.status(t))
	etcdtest.ReceiveWithin(t, l.over, soon)
	watching.awaitOutput(t, `"value":"next"`)
	require.NoError(t, watching.Process.Signal(unix.SIGTERM))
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

	require.NoError(t, first.Process.Signal(unix.SIGTERM))
	p.awaitOutput(t, name+" is held by second\n")
	require.NotContains(t, p.output.String(), "free")

	require.NoError(t, second.Process.Signal(unix.SIGTERM))
	p.awaitOutput(t, name+" is free\n")
}
