package compat

import (
	"os"
	"os/exec"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// The tests leave the data in a developer's own cluster alone. TestTour writes there under a unique
// prefix, and no other test writes there at all. This package stands in for every suite that uses
// [etcdtest.MainWithCluster].
func TestForeignCluster(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		command  []string
		prefixes int // how many unique prefixes it writes under
	}{
		"library": {
			command: []string{
				"go", "test", "-C", root(t), "-count=1", "-v",
				"-run=^(TestTour|TestReport_Compare|ExampleReport_Guard)$", ".",
			},
			prefixes: 1,
		},
		// The subtests of TestReleasedTests take minutes to compile, so this selects none of them.
		"suite": {
			command:  []string{os.Args[0], "-test.v", "-test.run=^TestReleasedTests$/^$|^TestChildEnvironment$"},
			prefixes: 0,
		},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			ctx := t.Context()
			endpoints := etcdtest.New(t, etcdtest.Options{Members: 1}).Endpoints()
			etcd := etcdtest.Connect(t, endpoints)

			lease, err := etcd.Grant(ctx, 3600)
			require.NoError(t, err)
			for key, id := range map[string]clientv3.LeaseID{"app/config": clientv3.NoLease, "app/session": lease.ID} {
				_, err := etcd.Put(ctx, key, "foreign", clientv3.WithLease(id))
				require.NoError(t, err)
			}
			before, err := etcd.Get(ctx, "app/", clientv3.WithPrefix())
			require.NoError(t, err)

			cmd := exec.CommandContext(ctx, c.command[0], c.command[1:]...)
			cmd.Env = append(os.Environ(),
				"LOCKER_TEST_CLUSTER=", // as if started from a shell
				"LOCKER_ENDPOINTS="+endpoints[0],
				"ETCDCTL_ENDPOINTS="+endpoints[0],
				"ETCDCTL_USER=developer",
			)
			out, err := cmd.CombinedOutput()
			assert.NoError(t, err, "%s", out)
			assert.Contains(t, string(out), "--- PASS: ")

			after, err := etcd.Get(ctx, "app/", clientv3.WithPrefix())
			require.NoError(t, err)
			assert.Equal(t, before.Kvs, after.Kvs)

			prefixes := map[string]bool{}
			for _, key := range writtenSince(t, etcd, before.Header.Revision) {
				prefix := uniquePrefix.FindString(key)
				assert.NotEmpty(t, prefix, "%q was written or deleted", key)
				prefixes[prefix] = true
			}
			assert.Len(t, prefixes, c.prefixes)
		})
	}
}

// uniquePrefix matches the start of a name from [etcdtest.NewName].
var uniquePrefix = regexp.MustCompile(`^test-\d+-\d+/`)

// writtenSince returns the key of every write and deletion after a revision.
func writtenSince(t *testing.T, etcd *clientv3.Client, revision int64) (keys []string) {
	t.Helper()
	end, err := etcd.Put(t.Context(), "end of history", "")
	require.NoError(t, err)

	history := etcd.Watch(t.Context(), "", clientv3.WithPrefix(), clientv3.WithRev(revision+1))
	for {
		resp := etcdtest.Receive(t, history)
		require.NotEmpty(t, resp.Events, "the watch failed: %v", resp.Err())
		for _, event := range resp.Events {
			if event.Kv.ModRevision == end.Header.Revision {
				return keys
			}
			keys = append(keys, string(event.Kv.Key))
		}
	}
}

// A program that a test starts finds the suite's cluster in its environment, and none of the
// developer's settings.
func TestChildEnvironment(t *testing.T) {
	script := `echo $LOCKER_ENDPOINTS $ETCDCTL_ENDPOINTS $ETCDCTL_USER`
	out, err := exec.CommandContext(t.Context(), "sh", "-c", script).Output()
	require.NoError(t, err)
	list := strings.Join(machines, ",")
	require.Equal(t, []string{list, list}, strings.Fields(string(out)))

	_, err = etcdtest.Connect(t, machines).Put(t.Context(), "child-environment", "") // for TestForeignCluster to find
	require.NoError(t, err)
}
