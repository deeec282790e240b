package command

import (
	"testing"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
	"github.com/stretchr/testify/require"
)

// Certificate files are reloaded for each connection. The test replaces them with files from a CA
// that etcd doesn't trust, so the command loses its lock as soon as it has to reconnect.
func TestTLS_Renewed(t *testing.T) {
	t.Parallel()
	ca, foreign := certs.NewAuthority(t), certs.NewAuthority(t)
	cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: ca.ServerFlags(t)})
	n, dir, l := etcdtest.NewNetwork(t, cluster.Endpoints()), t.TempDir(), newLife(t)
	files := ca.IssueFiles(t, dir, "client")
	p := start(t, n.Endpoints(), "--cacert", files.CA, "--cert", files.Cert, "--key", files.Key, "run", "-ttl", "5s", "job", "--",
		"sh", "-c", l.script()+"sleep 300")
	etcdtest.ReceiveWithin(t, l.began, soon)
	foreign.IssueFiles(t, dir, "client")
	n.Cut()
	n.Heal()
	etcdtest.ReceiveWithin(t, l.over, soon)
	require.Equal(t, 74, p.status(t))
}
