package command

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A command that loses its lock because the password of its user was changed says so.
func TestPassword_Changed(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	etcdtest.EnableAuth(t, etcdtest.Connect(t, endpoints), nil)
	p := start(t, endpoints, "--user", "root:"+etcdtest.PasswordOf("root"), "--dial-timeout", "1m", "run", "job", "--", "sh", "-c", "echo ready; exec sleep 300")
	p.awaitOutput(t, "ready")
	root, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Username: "root", Password: etcdtest.PasswordOf("root")})
	require.NoError(t, err)
	defer root.Close()
	_, err = root.UserChangePassword(t.Context(), "root", "new")
	require.NoError(t, err)
	require.Equal(t, 74, p.status(t))
	require.Contains(t, p.all(t), "authentication failed")
}

// If a user has no right to the key of the last tick, the error names it, before or after the
// command. The right to that key is enough for a job.
func TestPassword_TickPermissions(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	etcd, ctx := etcdtest.Connect(t, endpoints), t.Context()
	must := func(_ any, err error) { t.Helper(); require.NoError(t, err) }
	must(etcd.UserAdd(ctx, "cron", "secret"))
	must(etcd.RoleAdd(ctx, "jobs"))
	must(etcd.RoleGrantPermission(ctx, "jobs", "job", "", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(etcd.UserGrantRole(ctx, "cron", "jobs"))
	etcdtest.EnableAuth(t, etcd, nil)
	require.Zero(t, start(t, endpoints, "--user", "cron:secret", "--dial-timeout", "1m", "run", "-try", "job", "--", "true").status(t))
	p := start(t, endpoints, "--user", "cron:secret", "--dial-timeout", "1m", "run", "-try", "-every", "24h", "job", "--", "true")
	require.Equal(t, 77, p.status(t))
	require.Contains(t, p.all(t), "read job/.once: ")

	root, err := clientv3.New(clientv3.Config{Endpoints: endpoints, Username: "root", Password: etcdtest.PasswordOf("root")})
	require.NoError(t, err)
	defer root.Close()
	must(root.RoleGrantPermission(ctx, "jobs", "job/.once", "", clientv3.PermissionType(clientv3.PermRead)))
	p = start(t, endpoints, "--user", "cron:secret", "--dial-timeout", "1m", "run", "-once", "2024-05-01", "job", "--", "echo", "runs")
	require.Equal(t, 77, p.status(t))
	require.Contains(t, p.all(t), "runs\nlocker: echo succeeded, but the tick may not have been recorded, so it may run again: ")

	must(root.RoleGrantPermission(ctx, "jobs", "job/.once", "", clientv3.PermissionType(clientv3.PermReadWrite)))
	must(root.RoleGrantPermission(ctx, "jobs", "job/.waiting/", clientv3.GetPrefixRangeEnd("job/.waiting/"), clientv3.PermissionType(clientv3.PermReadWrite))) // a busy etcd may send a run to the queue
	for _, prints := range []string{"runs\n", ""} {
		p := start(t, endpoints, "--user", "cron:secret", "--dial-timeout", "1m", "run", "-once", "2024-05-01", "job", "--", "echo", "runs")
		require.Zero(t, p.status(t))
		require.Equal(t, prints, p.all(t))
	}
	p = start(t, endpoints, "--user", "cron:secret", "--dial-timeout", "1m", "check", "job")
	require.Contains(t, p.all(t), "no permission to read job/.once/run")
}

// Etcd is busy for long if many runs log in at once. With -wait, a run gives it more time after
// each attempt.
func TestPassword_SlowLogin(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: []string{"--bcrypt-cost=12"}}).Endpoints() // a login takes a quarter of a second
	etcdtest.EnableAuth(t, etcdtest.Connect(t, endpoints), nil)
	login := []string{"--user", "root:" + etcdtest.PasswordOf("root"), "--dial-timeout", "50ms", "run"}
	p := start(t, endpoints, append(login, "job", "--", "true")...)
	require.Equal(t, 69, p.status(t))
	require.Contains(t, p.all(t), "if many clients authenticate at the same time, increase --dial-timeout (currently 50ms)")
	p = start(t, endpoints, append(login, "-wait", "5m", "job", "--", "true")...)
	etcdtest.ReceiveWithin(t, p.ended, 3*time.Minute) // on a busy machine
	require.Zero(t, p.status(t))
}
