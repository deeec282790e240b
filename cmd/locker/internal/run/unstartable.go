package run

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// reportUnstartable records a failure for a job whose command cannot be started. Only monitoring
// needs the record, so it gets one attempt and errors are ignored.
func reportUnstartable(settings *connect.Settings, o Options) {
	if o.tick.IsZero() {
		return
	}
	if c, err := settings.Connect(context.Background(), connect.ReadTTL); err == nil {
		defer c.Close()
		recordUnstartable(c, o)
	}
}

// recordUnstartable records the failure, unless the tick is already complete. It doesn't acquire
// the lock, because a host that can run the job would skip it if it found the lock held.
func recordUnstartable(c *connect.Conn, o Options) error {
	name := o.names[0]
	done, cancel := context.WithCancel(context.Background())
	cancel() // LockWait then only validates the name
	if err := c.Locks.LockWait(done, name, o.value, nil).Err; errors.Is(err, locker.ErrInvalidName) {
		return err
	}
	k, err := state.JobKeys(context.Background(), c, name)
	j, ok := job.Parse(name, k.KVs)
	if err != nil || !ok || o.isComplete(j) {
		return err
	}
	// The lock's holder may record a success at any time, which this write must not replace.
	var unchanged []*pb.Compare
	for _, key := range keys.OfJob(name) {
		unchanged = append(unchanged, keys.Unchanged(key, keys.OrZero(k.KVs[key]).ModRevision))
	}
	failure := j.Fail(keys.Attempt{Tick: o.tick, Ended: time.Now(), Outcome: keys.Failed})
	return c.Etcd.CommitAlone(c.Etcd.Within(context.Background()), &pb.TxnRequest{Compare: unchanged, Success: failure.Puts(name, keys.RecordKeys)}).Err
}
