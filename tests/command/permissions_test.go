package command

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

const (
	readOnly  = clientv3.PermissionType(clientv3.PermRead)
	readWrite = clientv3.PermissionType(clientv3.PermReadWrite)
)

// Each subcommand works for a user who has only the permissions that docs/operations.md lists.
func TestPermissions(t *testing.T) {
	t.Parallel()
	cases := []struct {
		args   string
		access clientv3.PermissionType
		keys   string // a trailing * marks a prefix
		want   string // in the output
	}{
		{"run a -- echo ran", readWrite, "a a/.waiting/*", "ran"},
		{"acquire -ttl 1h b", readWrite, "b b/.waiting/*", "\n"},
		{"extend -token TOKEN detached", readWrite, "detached", ""},
		{"run -n 2 a -- echo ran", readWrite, "a/.slots/*", "ran"},
		{"run -s a -- echo ran", readWrite, "a/.rw/*", "ran"},
		{"run -x a -- echo ran", readWrite, "a/.rw/*", "ran"},
		{"run -every 1h jobs/a -- echo ran", readWrite, "jobs/a jobs/a/.waiting/* jobs/a/.once*", "ran"},
		{"check jobs/a", readOnly, "jobs/a/.once*", "OK"},
		{"check jobs/", readOnly, "jobs/*", "OK"},
		{"release -force jobs/a/.once", readWrite, "jobs/a/.once*", "deleted"},
		{"run -every 1h jobs/b -- echo ran", readWrite, "jobs/b jobs/b/.waiting/* jobs/b/.once", "ran"},
		{"release -force jobs/b/.once", readWrite, "jobs/b/.once jobs/b/.once/.waiting/*", "deleted"},
		{"get locks/a", readOnly, "locks/a", "the holder"},
		{"watch locks/a", readOnly, "locks/a", "the holder"},
		{"list -clients locks/", readOnly, "locks/*", "the holder"},
		{"release -force locks/a", readWrite, "locks/a locks/a/.waiting/*", "the holder"},
	}

	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: []string{"--bcrypt-cost=4"}}).Endpoints()
	etcd := etcdtest.Connect(t, endpoints)
	ctx := t.Context()
	must := func(_ any, err error) {
		t.Helper()
		require.NoError(t, err)
	}

	// Each case has its own user and role, which are named after its arguments.
	for _, c := range cases {
		must(etcd.UserAdd(ctx, c.args, "secret"))
		must(etcd.RoleAdd(ctx, c.args))
		must(etcd.UserGrantRole(ctx, c.args, c.args))
		for key := range strings.FieldsSeq(c.keys) {
			end := ""
			key, isPrefix := strings.CutSuffix(key, "*")
			if isPrefix {
				end = clientv3.GetPrefixRangeEnd(key)
			}
			must(etcd.RoleGrantPermission(ctx, c.args, key, end, c.access))
		}
	}
	etcdtest.EnableAuth(t, etcd, nil)

	holder, err := locker.NewFromConfig(ctx, rootConfig(endpoints), 6)
	require.NoError(t, err)
	defer holder.Close()
	require.Equal(t, locker.Success, holder.Lock("locks/a", "the holder", nil).Msg)
	token, err := holder.Lock("detached", "the holder", nil).Detach(ctx, time.Hour)
	require.NoError(t, err)

	for _, c := range cases { // in order: check needs the job that ran, and release frees the lock
		asUser := loginAs(t, endpoints, c.args+":secret")
		args := replace(strings.Fields(c.args), "TOKEN", fmt.Sprint(token))
		p := asUser(args...)
		p.awaitOutput(t, c.want)
		if !strings.HasPrefix(c.args, "watch") {
			require.Zero(t, p.status(t), c.args)
			require.NotContains(t, p.all(t), "permission", c.args)
		}
	}
}
