package command

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sys/unix"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

var tokenLine = regexp.MustCompile(`(?m)^\d+$`)

// detach runs `locker acquire`, and returns the token that it prints.
func detach(t *testing.T, args ...string) (token string) {
	t.Helper()
	printed := expect(t, 0, `^\d+\n$`, append([]string{"acquire"}, args...)...)
	return tokenLine.FindString(printed)
}

// A lock that one step acquires stays held until a later step releases it with the token, and then
// goes to the waiters in FIFO order.
func TestAcquire(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	token := detach(t, "-ttl", "2h", "-value", "first", name)
	expect(t, 0, `"value":"first","token":`+token+`,.*"detached":true,"expires_in":7\d{3}}`, "list", "-json", name)
	expect(t, exitBusy, "^locker: "+name+" is held by first, detached, expires in 1h59m\n$",
		"acquire", "-ttl", "1h", "-try", name)
	expect(t, exitBusy, "first", "acquire", "-ttl", "1h", "-wait", "3s", name)

	var waiters []*process
	for _, value := range []string{"second", "third"} {
		waiters = append(waiters, start(t, machines, "acquire", name, "-ttl", "1h", "-value", value))
		awaitList(t, name, `{"value":"`+value+`"`)
	}

	// An empty or missing token is a usage error.
	for _, empty := range [][]string{{"-token", "", name}, {"-token=", name}, {"-token", name}, {name, "-token"}} {
		expect(t, exitUsage, "-token", append([]string{"release", "-force"}, empty...)...)
	}

	for _, next := range waiters {
		expect(t, 0, "it was released\n$", "release", "-force", "-token", token, name)
		require.Zero(t, next.status(t))
		expect(t, exitBusy, "its holder has changed", "release", "-force", "-token", token, name)
		token = tokenLine.FindString(next.all(t))
	}

	expect(t, 0, "is held by third .*; it was taken away\n$", "release", "-force", name)
	expect(t, exitNotFound, "is free", "release", "-force", "-token", token, name)
}

// Even without a terminal, a wait is reported on standard error, apart from the token.
func TestAcquire_Progress(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	first := detach(t, "-ttl", "1m", "-value", "pipeline 7", name)
	p := launch(t, shell(`token=$("$0" acquire -ttl 2s "$1") && echo "token=$token."`, program, name), machines)
	p.awaitOutput(t, "locker: waiting for "+name+", held by pipeline 7, detached")

	expect(t, 0, "", "release", "-force", "-token", first, name)
	require.Zero(t, p.status(t))
	require.Regexp(t, `\nlocker: acquired .*\ntoken=\d+\.\n$`, p.all(t))
}

func TestAcquire_Usage(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	for args, message := range map[string]string{
		"NAME":                        "-ttl is required",
		"-ttl 0 NAME":                 "-ttl is required",
		"-ttl 1s NAME":                "at least 2",
		"-ttl -1h NAME":               "at least 2",
		"-ttl 366d NAME":              "at most 365d",
		"-ttl 1h":                     "takes one name",
		"-ttl 1h NAME -- true":        "takes one name",
		"-ttl 1h -try -wait 1m NAME":  "mutually exclusive",
		"-ttl 1h -s NAME":             "not defined: -s",
		"-ttl 1h NAME/.slots/#0":      "reserved",
		"-ttl 2 NAME":                 "-ttl 2 is in seconds",
		"-ttl 1h NAME/.waiting/entry": "reserved",
	} {
		argv := replace(strings.Fields("acquire "+args), "NAME", name)
		expect(t, exitUsage, message, argv...)
	}
	expect(t, 0, "^$", "list", "-json", name)
}

// A waiter that is interrupted leaves the queue immediately, and one that is killed leaves it after
// the default TTL rather than its own.
func TestAcquire_Interrupted(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	hold(t, name)
	p := start(t, machines, "acquire", "-ttl", "1h", "-value", "waiter", name)
	awaitList(t, name, `{"value":"waiter"`)

	etcd := etcdtest.Connect(t, machines)
	queue, err := etcd.Get(t.Context(), name+"/.waiting/", clientv3.WithPrefix())
	require.NoError(t, err)
	lease, err := etcd.TimeToLive(t.Context(), clientv3.LeaseID(queue.Kvs[0].Lease))
	require.NoError(t, err)
	require.EqualValues(t, 15, lease.GrantedTTL)

	p.signal(t, unix.SIGTERM)
	require.Equal(t, exitSignal(unix.SIGTERM), p.status(t))
	require.Regexp(t, "^(locker: waiting for .*\n)*$", p.all(t))
	expect(t, 0, `"waiters":\[\]`, "list", "-json", name)
}

// If no one can receive the token, the lock is released.
func TestAcquire_BrokenPipe(t *testing.T) {
	t.Parallel()
	name := etcdtest.NewName()
	var stderr strings.Builder
	cmd := exec.Command(program, "acquire", "-ttl", "1h", name)
	cmd.Stdout = brokenPipe(t)
	cmd.Stderr = &stderr

	p := launch(t, cmd, machines)
	require.Equal(t, exitOther, p.status(t))
	require.Regexp(t, "^locker: print the token: .*broken pipe\n$", stderr.String())
	expect(t, exitNotFound, "", "get", name)
}

// brokenPipe returns a pipe that has no reader.
func brokenPipe(t *testing.T) *os.File {
	r, w, err := os.Pipe()
	require.NoError(t, err)
	r.Close()
	t.Cleanup(func() { w.Close() })
	return w
}
