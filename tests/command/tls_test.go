package command

import (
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
