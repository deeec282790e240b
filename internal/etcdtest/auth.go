package etcdtest

import (
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// PasswordOf returns the password that [EnableAuth] gives a user.
func PasswordOf(user string) string { return "password of " + user }

// EnableAuth enables authentication. It creates the given users, each with read and write
// permission for its key prefixes, and a root user.
func EnableAuth(t testing.TB, etcd *clientv3.Client, users map[string][]string) {
	t.Helper()
	ctx := t.Context()
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}

	readWrite := clientv3.PermissionType(clientv3.PermReadWrite)
	add := func(user string, prefixes ...string) {
		must(etcd.UserAdd(ctx, user, PasswordOf(user)))
		must(etcd.RoleAdd(ctx, user))
		for _, prefix := range prefixes {
			must(etcd.RoleGrantPermission(ctx, user, prefix, clientv3.GetPrefixRangeEnd(prefix), readWrite))
		}
		must(etcd.UserGrantRole(ctx, user, user))
	}

	for user, prefixes := range users {
		add(user, prefixes...)
	}
	add("root")
	must(etcd.AuthEnable(ctx))
}
