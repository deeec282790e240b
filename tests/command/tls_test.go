package command

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
)

// Certificate files are reloaded for each connection. The test replaces them with files from a CA
// that etcd doesn't trust, so the command loses its lock as soon as it has to reconnect.
func TestTLS_Renewed(t *testing.T) {
	t.Parallel()
	ca, foreign := certs.NewAuthority(t), certs.NewAuthority(t)
	cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: ca.ServerFlags(t)})
	network := etcdtest.NewNetwork(t, cluster.Endpoints())
	dir := t.TempDir()
	l := newLife(t)

	files := ca.IssueFiles(t, dir, "client")
	p := start(t, network.Endpoints(), "--cacert", files.CA, "--cert", files.Cert, "--key", files.Key,
		"run", "-ttl", "5s", "job", "--", "sh", "-c", l.script()+"sleep 300")
	l.awaitStart(t)

	foreign.IssueFiles(t, dir, "client")
	network.Cut()
	network.Heal()

	l.awaitExit(t)
	require.Equal(t, exitLost, p.status(t))
}

// Certificates may come from pipes, even if the run has to connect more than once, or from
// redirected files.
func TestTLS_Pipes(t *testing.T) {
	t.Parallel()
	ca := certs.NewAuthority(t)
	cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: ca.ServerFlags(t)})
	network := etcdtest.NewNetwork(t, cluster.Endpoints())
	files := ca.IssueFiles(t, t.TempDir(), "client")

	network.Swallow()
	script := `cat "$2" "$3" | "$0" --cacert <(cat "$1") --cert /dev/stdin --key /dev/stdin ` +
		`--command-timeout 2s run -verbose -wait 1m job -- echo ran`
	p := launch(t, shell(script, program, files.CA, files.Cert, files.Key), network.Endpoints())
	p.awaitOutput(t, "retrying")

	network.Heal()
	require.Zero(t, p.status(t))
	require.Contains(t, p.all(t), "ran\n")

	script = `"$0" --cacert "$1" --cert /dev/fd/4 --key /dev/stdin run job -- true 4<"$2" <"$3"`
	p = launch(t, shell(script, program, files.CA, files.Cert, files.Key), network.Endpoints())
	require.Zero(t, p.status(t))
}

// A first endpoint that starts with http:// would turn off TLS for all of them, and send a password
// in clear text. If other settings ask for TLS, that is a usage error, which -wait doesn't retry.
func TestTLS_TurnedOff(t *testing.T) {
	t.Parallel()
	files := certs.NewAuthority(t).IssueFiles(t, t.TempDir(), "client")
	address := strings.TrimPrefix(machines[0], "http://")
	plain, secure := "http://"+address, "https://"+address

	for what, flags := range map[string][]string{
		"a CA":                 {"-endpoints", plain, "-cacert", files.CA},
		"a client certificate": {"-endpoints", plain, "-cert", files.Cert, "-key", files.Key},
		"a later endpoint":     {"-endpoints", plain + "," + secure},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			name := etcdtest.NewName()
			for _, command := range [][]string{{"get", name}, {"run", "-wait", "1h", name, "--", "true"}} {
				expect(t, exitUsage, "turns off TLS; use https://\n$", slices.Concat(flags, command)...)
			}
		})
	}

	// As with etcdctl, the scheme takes precedence over flags that name no certificate.
	expectStatus(t, exitNotFound, "-endpoints", plain, "-insecure-transport=false", "-insecure-skip-tls-verify",
		"get", etcdtest.NewName())
}
