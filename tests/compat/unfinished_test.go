package compat

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Earlier replicas and CLIs work with a record that counts unfinished runs. So does a user of
// either version who may access only the job's lock and tick.
func TestUnfinishedRuns(t *testing.T) {
	long(t)
	t.Parallel()
	cli := build(t, root(t), "./cmd/locker")
	replica := build(t, programsDir(t), "./ticks", "-tags=schedule")

	for _, commit := range since(firstStatus) {
		before := checkout(t, commit, "ticks")
		earlierCLI := build(t, before, "./cmd/locker")
		earlierReplica := build(t, before, "./ticks", "-tags=schedule")
		d := deploy{earlier: version{cli: earlierCLI}, current: version{cli: cli}}

		t.Run(commit[:7]+" CLI", d.testUnfinishedRuns)

		t.Run(commit[:7]+" replicas", func(t *testing.T) {
			j := newCrashedJob(t, machines)
			runTicks(t, ticksJob{endpoints: machines, name: j.name}, earlierReplica)
			require.NotContains(t, string(j.status(t).Value), "unfinished")
		})

		t.Run(commit[:7]+" without permission for the status", func(t *testing.T) {
			testRestrictedUser(t, []string{earlierReplica, replica}, []string{earlierCLI, cli})
		})
	}
}

// testUnfinishedRuns checks that the count changes nothing that the CLIs report, and that the
// earlier CLI can run the job.
func (d deploy) testUnfinishedRuns(t *testing.T) {
	j := newJob(t, machines)
	report := func() string {
		return d.requireSame(t, "list -jobs -json "+j.name) +
			d.requireSame(t, "check -prometheus "+j.name+" | grep ^locker_job_finished_timestamp_seconds") +
			outcome(t, d.earlier.cli, "check "+j.name+" >&2")
	}
	healthy := report()
	require.True(t, strings.HasSuffix(healthy, succeeded), healthy)

	j.loseRuns(t)
	require.Equal(t, healthy, report())

	require.Equal(t, "exit status 7", outcome(t, d.earlier.cli, runNow(j.name, "sh -c 'exit 7'")))
	require.Contains(t, d.requireSame(t, "list -jobs -json "+j.name), "failing_since")

	j.loseRuns(t)
	require.Equal(t, "ran\n"+succeeded, outcome(t, d.earlier.cli, runNow(j.name, "echo ran")))
	require.NotContains(t, d.requireSame(t, "list -jobs -json "+j.name), "failing_since")
	require.NotContains(t, string(j.status(t).Value), "unfinished")
}

// testRestrictedUser runs a job as a user with permission for only NAME and NAME/.once.
func testRestrictedUser(t *testing.T, replicas, clis []string) {
	endpoints := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: []string{"--bcrypt-cost=4"}}).Endpoints()
	j := newCrashedJob(t, endpoints)
	before := j.status(t)

	etcdtest.EnableAuth(t, j.etcd, map[string][]string{"shop": nil})
	admin, err := clientv3.New(clientv3.Config{
		Endpoints: endpoints,
		Username:  "root",
		Password:  etcdtest.PasswordOf("root"),
	})
	require.NoError(t, err)
	defer admin.Close()
	j.etcd = admin

	for _, key := range []string{j.name, j.name + "/.once"} {
		_, err := admin.RoleGrantPermission(t.Context(), "shop", key, "", clientv3.PermissionType(clientv3.PermReadWrite))
		require.NoError(t, err)
	}

	user := "shop:" + etcdtest.PasswordOf("shop")
	runTicks(t, ticksJob{endpoints: endpoints, name: j.name, user: user}, replicas...)
	for _, cli := range clis {
		connection := fmt.Sprintf("--endpoints %s --user '%s' ", endpoints[0], user)
		require.Equal(t, "ran\n"+succeeded, outcome(t, cli, connection+runNow(j.name, "echo ran")))
	}
	require.Equal(t, before.ModRevision, j.status(t).ModRevision)
}

// runNow returns the arguments that run a job's command with the current time as the tick.
func runNow(name, command string) string {
	return fmt.Sprintf("run -try -once=%s %s -- %s", time.Now().Format(time.RFC3339Nano), name, command)
}

// A job is a scheduled job that the current library runs in the test's process.
type job struct {
	name      string
	endpoints []string
	etcd      *clientv3.Client
}

// newJob returns a job that has succeeded once.
func newJob(t *testing.T, endpoints []string) *job {
	j := &job{name: etcdtest.NewName(), endpoints: endpoints, etcd: etcdtest.Connect(t, endpoints)}
	j.runOnce(t, func() {})
	return j
}

// newCrashedJob returns a job with enough unfinished runs for a backoff.
func newCrashedJob(t *testing.T, endpoints []string) *job {
	j := newJob(t, endpoints)
	j.loseRuns(t)
	return j
}

// loseRuns makes two runs in a row lose their lock, which leaves the same record as two crashes.
func (j *job) loseRuns(t *testing.T) {
	for range 2 {
		j.runOnce(t, func() {
			_, err := j.etcd.Delete(t.Context(), j.name)
			require.NoError(t, err)
		})
	}
	require.Contains(t, string(j.status(t).Value), `"unfinished":{"runs":2,`)
}

// runOnce starts a replica that shuts down after its first run.
func (j *job) runOnce(t *testing.T, work func()) {
	client, err := locker.New(j.endpoints, 10, 60, t.Context())
	require.NoError(t, err)
	defer client.Close()

	ctx, cancel := context.WithTimeout(t.Context(), soon)
	defer cancel()
	err = client.Schedule(ctx, j.name, "test", often{}, func(context.Context, time.Time, int64) error {
		work()
		cancel()
		return nil
	})
	require.ErrorIs(t, err, context.Canceled)
}

// often is the schedule of the program ticks.
type often struct{}

func (often) Next(t time.Time) time.Time {
	const interval = 250 * time.Millisecond
	return t.Truncate(interval).Add(interval)
}

func (j *job) status(t *testing.T) *mvccpb.KeyValue {
	resp, err := j.etcd.Get(t.Context(), j.name+"/.once/status")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1)
	return resp.Kvs[0]
}
