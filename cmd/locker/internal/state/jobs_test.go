package state

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/lockertest"
)

// The last finished run of a job has its details only if they were written with its tick.
func TestLastRuns(t *testing.T) {
	server := lockertest.NewServer(t)
	etcd := server.Etcd()
	c := conn(server)
	put := func(ops ...clientv3.Op) {
		_, err := etcd.Txn(t.Context()).Then(ops...).Commit()
		require.NoError(t, err)
	}
	began := time.Date(2026, 1, 31, 2, 0, 1, 0, time.UTC)
	run := job.Run{Job: "night/db", Tick: began.Truncate(24 * time.Hour), Began: began, Ended: began.Add(time.Hour), Value: "a value\nwith spaces  "}
	tick := clientv3.OpPut("night/db/.once", "2026-01-31T00:00:00Z")
	put(tick, clientv3.OpPut("night/db/.once/run", keys.FormatRun(run.Began, run.Ended, run.Value)))
	put(clientv3.OpPut("night/files/.once", "1970-01-01T00:00:00.000000052Z"))
	put(clientv3.OpPut("night/other/.once", "of another program"))
	put(clientv3.OpPut("night/held", "a lock"))

	runs, err := LastRuns(t.Context(), c, "night/")
	require.NoError(t, err)
	require.Equal(t, []job.Run{run, {Job: "night/files", Tick: time.Unix(0, 52).UTC()}}, runs)
	require.Equal(t, "for 52", runs[1].String())
	require.Zero(t, runs[1].End())
	require.Equal(t, fmt.Sprintf("%s by %q", run.Ended.Local().Format("2006-01-02 15:04"), run.Value), run.String())

	runs, err = LastRuns(t.Context(), c, "night/db/")
	require.NoError(t, err)
	require.Empty(t, runs, "a job is not below its own name")

	put(tick) // by Client.Once, or an earlier version
	got, err := LastRun(t.Context(), c, "night/db")
	require.NoError(t, err)
	require.Equal(t, job.Run{Job: "night/db", Tick: run.Tick}, got)
	require.Equal(t, run.Tick, got.End())

	none, err := LastRun(t.Context(), c, "night/held")
	require.NoError(t, err)
	require.Equal(t, job.Run{Job: "night/held"}, none)
	_, err = LastRun(t.Context(), c, "night/other")
	require.ErrorContains(t, err, "another program uses it")
}
