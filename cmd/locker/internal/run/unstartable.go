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
		return // not a job
	}

	c, err := settings.Connect(context.Background(), connect.NoLocksTTL)
	if err != nil {
		return
	}
	defer c.Close()
	recordUnstartable(c, o)
}

// recordUnstartable records the failure, unless the tick is already complete. It doesn't acquire
// the lock, because a host that can run the job would skip it if it found the lock held.
func recordUnstartable(c *connect.Conn, o Options) error {
	name := o.names[0]

	// With a canceled context, LockWait only validates the name.
	canceled, cancel := context.WithCancel(context.Background())
	cancel()
	report := c.Locks.LockWait(canceled, name, o.value, nil /* quit */)
	if errors.Is(report.Err, locker.ErrInvalidName) {
		return report.Err
	}

	stored, err := state.JobKeys(context.Background(), c, name)
	if err != nil {
		return err
	}
	record, ok := job.Parse(name, stored.KVs)
	if !ok {
		return nil // the tick key belongs to another program
	}
	if o.isComplete(record) {
		return nil
	}

	// The lock's holder may record a success at any time, which this write must not replace.
	var unchanged []*pb.Compare
	for _, key := range keys.OfJob(name) {
		revision := stored.KVs[key].GetModRevision() // 0 requires the key to stay absent
		unchanged = append(unchanged, keys.Unchanged(key, revision))
	}

	failure := record.Fail(keys.Attempt{Tick: o.tick, Ended: time.Now(), Outcome: keys.Failed})
	limit := c.Etcd.Within(context.Background())
	txn := &pb.TxnRequest{Compare: unchanged, Success: failure.Puts(name, keys.RecordKeys)}
	return c.Etcd.CommitAlone(limit, txn).Err
}
