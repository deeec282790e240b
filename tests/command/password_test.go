package command

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// loginAs returns a function that starts `locker` with the given USER:PASSWORD.
func loginAs(t *testing.T, endpoints []string, credentials string) func(args ...string) *process {
	login := []string{"--user", credentials, "--dial-timeout", "1m"}
	return func(args ...string) *process {
		t.Helper()
		return start(t, endpoints, slices.Concat(login, args)...)
	}
}

// rootConfig returns an etcd client configuration that logs in as root.
func rootConfig(endpoints []string) clientv3.Config {
	return clientv3.Config{Endpoints: endpoints, Username: "root", Password: etcdtest.PasswordOf("root")}
}

// If a password change causes the lock to be lost, `locker run` reports that cause.
func TestPassword_Changed(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	etcdtest.EnableAuth(t, etcdtest.Connect(t, endpoints), nil)
	asRoot := loginAs(t, endpoints, "root:"+etcdtest.PasswordOf("root"))
	p := asRoot("run", "job", "--", "sh", "-c", "echo ready; exec sleep 300")
	p.awaitOutput(t, "ready")

	root, err := clientv3.New(rootConfig(endpoints))
	require.NoError(t, err)
	defer root.Close()
	_, err = root.UserChangePassword(t.Context(), "root", "new")
	require.NoError(t, err)

	require.Equal(t, exitLost, p.status(t))
	require.Contains(t, p.all(t), "authentication failed")
}

// A password that isn't valid UTF-8 is rejected, and not mistaken for an outage that -wait could
// outlast.
func TestPassword_NotUTF8(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	etcdtest.EnableAuth(t, etcdtest.Connect(t, endpoints), nil)

	p := loginAs(t, endpoints, "root:caf\xe9")("run", "-wait", "1h", "job", "--", "true")
	require.Equal(t, exitNoPermission, p.status(t))
	require.Contains(t, p.all(t), "username or password is not valid UTF-8")
	require.NotContains(t, p.all(t), "caf")
}

// If the user has no permission on the key that records the tick, the error names that key when
// reading it fails, and warns of a repeat when writing it fails. A job runs without permission on
// the rest of its record.
func TestPassword_TickPermissions(t *testing.T) {
	t.Parallel()
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
	etcd := etcdtest.Connect(t, endpoints)
	ctx := t.Context()
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}

	must(etcd.UserAdd(ctx, "cron", "secret"))
	must(etcd.RoleAdd(ctx, "jobs"))
	must(etcd.RoleGrantPermission(ctx, "jobs", "job", "", readWrite))
	must(etcd.UserGrantRole(ctx, "cron", "jobs"))
	etcdtest.EnableAuth(t, etcd, nil)
	asCron := loginAs(t, endpoints, "cron:secret")

	p := asCron("run", "-try", "job", "--", "true")
	require.Zero(t, p.status(t))
	p = asCron("run", "-try", "-every", "24h", "job", "--", "true")
	require.Equal(t, exitNoPermission, p.status(t))
	require.Contains(t, p.all(t), "read job/.once: ")

	root, err := clientv3.New(rootConfig(endpoints))
	require.NoError(t, err)
	defer root.Close()
	must(root.RoleGrantPermission(ctx, "jobs", "job/.once", "", readOnly))
	p = asCron("run", "-once", "2024-05-01", "job", "--", "echo", "runs")
	require.Equal(t, exitNoPermission, p.status(t))
	require.Contains(t, p.all(t),
		"runs\nlocker: echo succeeded, but the tick may not have been recorded, so it may run again: ")

	must(root.RoleGrantPermission(ctx, "jobs", "job/.once", "", readWrite))
	// If etcd is busy, a run may have to join the queue.
	must(root.RoleGrantPermission(ctx, "jobs", "job/.waiting/", clientv3.GetPrefixRangeEnd("job/.waiting/"), readWrite))
	for _, prints := range []string{"runs\n", ""} {
		p := asCron("run", "-once", "2024-05-01", "job", "--", "echo", "runs")
		require.Zero(t, p.status(t))
		require.Equal(t, prints, p.all(t))
	}

	p = asCron("check", "job")
	require.Contains(t, p.all(t), "no permission to read job/.once/run")
}

// slowCluster returns the endpoints of an in-memory etcd that requires root's password, and whose
// responses to one gRPC method are slower than the CLI's default timeout.
func slowCluster(t *testing.T, method string) (endpoints []string) {
	t.Helper()
	var slow atomic.Bool
	delay := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
		if slow.Load() && info.FullMethod == method {
			syncutil.Sleep(ctx, 6*time.Second)
		}
		return serve(ctx, req)
	}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	cluster := memetcd.New(memetcd.Config{})
	t.Cleanup(cluster.Close)
	t.Cleanup(cluster.Leader().Serve(listener, grpc.ChainUnaryInterceptor(delay)))

	endpoints = []string{listener.Addr().String()}
	etcdtest.EnableAuth(t, etcdtest.Connect(t, endpoints), nil)
	slow.Store(true)
	return endpoints
}

// Logins are slow when many runs start at the same time. With -wait, `locker run` allows more time
// for each successive attempt.
func TestPassword_SlowLogin(t *testing.T) {
	t.Parallel()
	endpoints := slowCluster(t, "/etcdserverpb.Auth/Authenticate")
	login := []string{"--user", "root:" + etcdtest.PasswordOf("root"), "run"}
	once := start(t, endpoints, append(login, "job", "--", "true")...)
	waiting := start(t, endpoints, append(login, "-wait", "5m", "job", "--", "true")...)

	require.Equal(t, exitUnreachable, once.status(t))
	require.Contains(t, once.all(t),
		"if many clients authenticate at the same time, increase --dial-timeout (currently 5s)")

	etcdtest.ReceiveWithin(t, waiting.ended, 3*time.Minute) // generous, for busy machines
	require.Zero(t, waiting.status(t))
}

// If a request after the login is too slow, the advice names the limit of that request.
func TestPassword_SlowRequest(t *testing.T) {
	t.Parallel()
	endpoints := slowCluster(t, "/etcdserverpb.Lease/LeaseGrant")
	asRoot := loginAs(t, endpoints, "root:"+etcdtest.PasswordOf("root"))

	p := asRoot("--command-timeout", "250ms", "run", "job", "--", "true")
	require.Equal(t, exitUnreachable, p.status(t))
	require.Contains(t, p.all(t), "if etcd is slow, increase --command-timeout (currently 250ms)")
	require.NotContains(t, p.all(t), "--dial-timeout")
}
