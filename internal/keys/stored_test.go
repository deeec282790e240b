package keys_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// Job records and detached locks outlive their writers, so every format that any version has stored
// must stay readable. The literals are copied from etcd. Add one for a new format, and never change
// one.
func TestStoredRecords(t *testing.T) {
	for _, job := range storedJobs {
		t.Run(job.what, func(t *testing.T) { withStoredKeys(t, job.test) })
	}
	t.Run("a detached lock", func(t *testing.T) { withStoredKeys(t, testStoredLock) })
}

// A storedJob is the values of a job's keys, and what they mean. An empty value is a missing key.
type storedJob struct {
	what              string
	tick, run, status string
	want              keys.Record
}

var (
	monday  = time.Date(2026, 1, 5, 2, 0, 0, 0, time.UTC)
	tuesday = time.Date(2026, 1, 6, 2, 0, 0, 0, time.UTC)
	ten     = time.Unix(0, 10).UTC()
)

// at returns a time in the minute in which the literals were stored.
func at(second, nanosecond int) time.Time {
	return time.Date(2027, 1, 5, 10, 13, second, nanosecond, time.UTC)
}

var storedJobs = []storedJob{
	{
		what: "only a tick",
		tick: "2026-01-05T02:00:00Z",
		want: keys.Record{Tick: monday, Success: keys.Success{Tick: monday}},
	},
	{
		what: "only a starting tick",
		tick: "2027-01-05T10:13:08.132329912Z",
		want: keys.Record{Tick: at(8, 132329912), Success: keys.Success{Tick: at(8, 132329912)}},
	},
	{
		what: "a tick and a run",
		tick: "2026-01-05T02:00:00Z",
		run:  "2027-01-05T10:13:07Z 2027-01-05T10:13:08Z db-2:4711",
		want: keys.Record{
			Tick:    monday,
			Success: keys.Success{Tick: monday, Began: at(7, 0), Ended: at(8, 0), Value: "db-2:4711"},
		},
	},
	{
		what: "a number and a run",
		tick: "1970-01-01T00:00:00.00000001Z",
		run:  "2027-01-05T10:13:06Z 2027-01-05T10:13:07Z db-2:4711",
		want: keys.Record{
			Tick:    ten,
			Success: keys.Success{Tick: ten, Began: at(6, 0), Ended: at(7, 0), Value: "db-2:4711"},
		},
	},
	{
		what: "a number with a status",
		tick: "1970-01-01T00:00:00.00000001Z",
		run:  "2027-01-05T10:13:09Z 2027-01-05T10:13:10Z db-2:4711",
		status: `{"tick":"1970-01-01T00:00:00.00000001Z",` +
			`"success":{"tick":"1970-01-01T00:00:00.00000001Z","ended":"2027-01-05T10:13:10Z"},` +
			`"attempt":{"tick":"1970-01-01T00:00:00.00000001Z","ended":"2027-01-05T10:13:10Z","outcome":"succeeded"}}`,
		want: keys.Record{
			Tick:    ten,
			Success: keys.Success{Tick: ten, Began: at(9, 0), Ended: at(10, 0), Value: "db-2:4711"},
			Attempt: keys.Attempt{Tick: ten, Ended: at(10, 0), Outcome: keys.Succeeded},
		},
	},
	{
		what:   "a schedule that has started",
		tick:   "2027-01-05T10:13:08.13741092Z",
		status: `{"tick":"2027-01-05T10:13:08.13741092Z","next":"2027-01-06T00:00:00Z"}`,
		want:   keys.Record{Tick: at(8, 137410920), Next: time.Date(2027, 1, 6, 0, 0, 0, 0, time.UTC)},
	},
	{
		what:   "a start that was moved off a whole second",
		tick:   "2000-01-01T00:00:00.000000001Z",
		status: `{"tick":"2000-01-01T00:00:00.000000001Z","next":"2000-01-01T00:01:00Z"}`,
		want: keys.Record{
			Tick: time.Date(2000, 1, 1, 0, 0, 0, 1, time.UTC),
			Next: time.Date(2000, 1, 1, 0, 1, 0, 0, time.UTC),
		},
	},
	{
		what: "a schedule that has changed",
		tick: "2027-01-05T10:13:11.040659091Z",
		status: `{"tick":"2027-01-05T10:13:11.040659091Z",` +
			`"from":"2027-01-05T10:13:13.338952048Z","next":"2027-01-05T10:13:14Z"}`,
		want: keys.Record{Tick: at(11, 40659091), From: at(13, 338952048), Next: at(14, 0)},
	},
	{
		what: "a scheduled success",
		tick: "2027-01-05T10:13:10Z",
		run:  "2027-01-05T10:13:10Z 2027-01-05T10:13:10Z web 1",
		status: `{"tick":"2027-01-05T10:13:10Z",` +
			`"success":{"tick":"2027-01-05T10:13:10Z","ended":"2027-01-05T10:13:10Z"},` +
			`"attempt":{"tick":"2027-01-05T10:13:10Z","ended":"2027-01-05T10:13:10Z","outcome":"succeeded"},` +
			`"next":"2027-01-05T10:13:11Z"}`,
		want: keys.Record{
			Tick:    at(10, 0),
			Success: keys.Success{Tick: at(10, 0), Began: at(10, 0), Ended: at(10, 0), Value: "web 1"},
			Attempt: keys.Attempt{Tick: at(10, 0), Ended: at(10, 0), Outcome: keys.Succeeded},
			Next:    at(11, 0),
		},
	},
	{
		what: "a failure after a success",
		tick: "2026-01-05T02:00:00Z",
		run:  "2027-01-05T10:13:07Z 2027-01-05T10:13:08Z web 1",
		status: `{"tick":"2026-01-05T02:00:00Z",` +
			`"success":{"tick":"2026-01-05T02:00:00Z","ended":"2027-01-05T10:13:08Z"},` +
			`"attempt":{"tick":"2026-01-06T02:00:00Z","ended":"2027-01-05T10:13:08Z","outcome":"failed"},` +
			`"failing_since":"2027-01-05T10:13:08Z"}`,
		want: keys.Record{
			Tick:         monday,
			Success:      keys.Success{Tick: monday, Began: at(7, 0), Ended: at(8, 0), Value: "web 1"},
			Attempt:      keys.Attempt{Tick: tuesday, Ended: at(8, 0), Outcome: keys.Failed},
			FailingSince: at(8, 0),
		},
	},
	{
		what: "only a failure",
		status: `{"attempt":{"tick":"2026-01-05T02:00:00Z","ended":"2027-01-05T10:13:08Z","outcome":"failed"},` +
			`"failing_since":"2027-01-05T10:13:08Z"}`,
		want: keys.Record{
			Attempt:      keys.Attempt{Tick: monday, Ended: at(8, 0), Outcome: keys.Failed},
			FailingSince: at(8, 0),
		},
	},
	{
		what: "a panic",
		tick: "2027-01-05T10:13:14Z",
		status: `{"tick":"2027-01-05T10:13:14Z",` +
			`"attempt":{"tick":"2027-01-05T10:13:14Z","ended":"2027-01-05T10:13:14Z","outcome":"panicked"},` +
			`"failing_since":"2027-01-05T10:13:14Z","next":"2027-01-05T10:13:15Z"}`,
		want: keys.Record{
			Tick:         at(14, 0),
			Attempt:      keys.Attempt{Tick: at(14, 0), Ended: at(14, 0), Outcome: keys.Panicked},
			FailingSince: at(14, 0),
			Next:         at(15, 0),
		},
	},
	{
		what: "an unfinished run",
		tick: "2027-01-05T10:13:15Z",
		run:  "2027-01-05T10:13:15Z 2027-01-05T10:13:15Z web 1",
		status: `{"tick":"2027-01-05T10:13:15Z",` +
			`"success":{"tick":"2027-01-05T10:13:15Z","ended":"2027-01-05T10:13:15Z"},` +
			`"attempt":{"tick":"2027-01-05T10:13:15Z","ended":"2027-01-05T10:13:15Z","outcome":"succeeded"},` +
			`"unfinished":{"runs":1,"tick":"2027-01-05T10:13:16Z","began":"2027-01-05T10:13:16.184769892Z"},` +
			`"next":"2027-01-05T10:13:16Z"}`,
		want: keys.Record{
			Tick:       at(15, 0),
			Success:    keys.Success{Tick: at(15, 0), Began: at(15, 0), Ended: at(15, 0), Value: "web 1"},
			Attempt:    keys.Attempt{Tick: at(15, 0), Ended: at(15, 0), Outcome: keys.Succeeded},
			Unfinished: keys.Unfinished{Runs: 1, Tick: at(16, 0), Began: at(16, 184769892)},
			Next:       at(16, 0),
		},
	},
}

// withStoredKeys runs a test in virtual time, shortly after the literals were stored.
func withStoredKeys(t *testing.T, test func(c client)) {
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(at(30, 0)))
		test(newClient(t))
	})
}

// test checks that the record is read in full, and that the job continues where it has left off.
func (j storedJob) test(c client) {
	var puts []clientv3.Op
	for key, value := range map[string]string{"a/.once": j.tick, "a/.once/run": j.run, "a/.once/status": j.status} {
		if value != "" {
			puts = append(puts, clientv3.OpPut(key, value))
		}
	}
	_, err := c.etcd.Txn(c.ctx).Then(puts...).Commit()
	c.NoError(err)

	var stored [keys.RecordKeys]*mvccpb.KeyValue
	for i, key := range keys.OfJob("a") {
		resp, err := c.etcd.Get(c.ctx, key)
		c.NoError(err)
		if resp.Count > 0 {
			stored[i] = resp.Kvs[0]
		}
	}
	record, ok := keys.ParseRecord(stored[0], stored[1], stored[2])
	c.True(ok)
	c.Equal(j.want, record)

	if j.want.Tick.After(ten) { // Once accepts only times
		c.once(j.tick, false /* runs */)
	}

	ticks := make(chan time.Time, 1)
	ctx, cancel := context.WithTimeout(c.ctx, time.Hour)
	defer cancel()
	err = c.Schedule(ctx, "a", "new", everyMinute{}, func(_ context.Context, tick time.Time, _ int64) error {
		ticks <- tick
		cancel()
		return nil
	})
	c.ErrorIs(err, context.Canceled)
	c.Greater(<-ticks, j.want.Tick)
}

// testStoredLock checks that a detached lock can be inspected, extended and released.
func testStoredLock(c client) {
	const lease = 0x04b0df573fde7ac4
	leases := pb.NewLeaseClient(c.etcd.ActiveConnection()) // clientv3 can't choose the ID
	_, err := leases.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{ID: lease, TTL: 3600})
	c.NoError(err)
	put, err := c.etcd.Put(c.ctx, "a", "alice", clientv3.WithLease(lease))
	c.NoError(err)
	token := put.Header.Revision

	holder, err := c.Holder(c.ctx, "a")
	c.NoError(err)
	c.Equal(locker.Holder{Name: "a", Value: "alice", Token: token, Lease: lease, LeaseID: "04b0df573fde7ac4"}, holder)

	time.Sleep(50 * time.Minute)
	_, err = c.Extend(c.ctx, "a", token)
	c.NoError(err)
	time.Sleep(50 * time.Minute)
	c.findsHeld(c.Lock("a", "new", nil))

	c.NoError(c.Release(c.ctx, "a", token))
	c.acquires(c.Lock("a", "new", nil))
}
