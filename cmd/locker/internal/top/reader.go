package top

import (
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	// readInterval is how often top looks for blockers. It is also the shortest pause between
	// scans, so that a flapping watch or a failing read cannot flood etcd.
	readInterval = time.Second

	// cooldownFactor limits work that grows with the keyspace to about 5% of the time.
	cooldownFactor = 20

	// maxCooldownPerKey is cooldownFactor times what a slow member needs to scan one key.
	maxCooldownPerKey = 500 * time.Microsecond
)

// cooldownAfter returns how long to pause after processing n keys. The elapsed time alone is no
// measure of the work, because it includes any outage of etcd and any pause of this process.
func cooldownAfter(elapsed time.Duration, n int64) time.Duration {
	return min(cooldownFactor*elapsed, time.Duration(n)*maxCooldownPerKey)
}

// readKeys runs until ctx is done, and reads what the watch cannot supply: all keys after a gap,
// and keys without a lease that block waiters. It retries failed reads, except for the first scan.
// The reads use requestCtx, which outlives ctx briefly so that they can finish, because etcd logs
// an error for a canceled read.
func (m *monitor) readKeys(ctx, requestCtx context.Context) {
	// Wait for the watch to open. Changes between an earlier scan and that moment would be missed.
	select {
	case <-m.watchGap:
	case <-ctx.Done():
	}

	var nextScan time.Time
	for ctx.Err() == nil {
		var err error
		scanDue := m.mirror.status().needsScan() && !time.Now().Before(nextScan)
		if scanDue {
			var cooldown time.Duration
			cooldown, err = m.scan(requestCtx)
			nextScan = time.Now().Add(max(cooldown, readInterval))
		} else {
			names := m.mirror.possibleBlockers()
			if len(names) == 0 {
				m.clearBlockerErr()
				m.pause(ctx)
				continue
			}
			err = m.readBlockers(requestCtx, names)
		}

		switch {
		case err == nil:
			m.readErr.Store(nil)
		case !m.mirror.status().loaded():
			m.fail(err) // without a first scan, there is nothing to show
			return
		default:
			m.readErr.Store(&err) // the old rows stay on the screen, marked stale
		}

		syncutil.Notify(m.updated)
		m.pause(ctx)
	}
}

// clearBlockerErr forgets a failed read of blockers, which no longer matters once there are none to
// read. While a scan is pending, the error may be from a failed scan, so it stays.
func (m *monitor) clearBlockerErr() {
	if !m.mirror.status().needsScan() {
		m.readErr.Store(nil)
	}
}

// pause blocks for readInterval, or until the watch reports a gap.
func (m *monitor) pause(ctx context.Context) {
	select {
	case <-time.After(readInterval):
	case <-m.watchGap:
	case <-ctx.Done():
	}
}

// scan reads all selected keys into the mirror. Even if it fails, it returns how long to wait
// before the next scan, to limit the load on etcd.
func (m *monitor) scan(ctx context.Context) (cooldown time.Duration, err error) {
	// This request waits out an outage. The scan that follows covers the gaps reported meanwhile.
	limit := m.conn.Etcd.Within(ctx)
	if err := m.conn.Etcd.Readable(limit, m.probeKey(), false /* prefix */); err != nil {
		return 0, err
	}

	gaps := m.mirror.beginRead()
	began := time.Now()

	var scanned state.Keyspace
	numKeys, revision, err := m.count(ctx)
	if err == nil {
		scanned, err = state.Read(ctx, m.conn, m.selection)
	}

	if err != nil {
		m.mirror.abortRead()
	} else {
		m.mirror.finishScan(scanned, revision, gaps, time.Now())
	}
	return cooldownAfter(time.Since(began), numKeys), err
}

// count returns the number of keys that a scan has to list, and etcd's current revision.
func (m *monitor) count(ctx context.Context) (n, revision int64, err error) {
	from := m.selection.Prefix
	if from == "" {
		from = "\x00" // etcd rejects an empty key
	}
	op := keys.Page(from, m.selection.Prefix, 0 /* no limit */)
	op.GetRequestRange().CountOnly = true
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{op}}

	result := m.conn.Etcd.CommitAlone(m.conn.Etcd.Within(ctx), txn)
	if result.Err != nil {
		return 0, 0, result.Err
	}
	resp := result.Value
	return resp.Responses[0].GetResponseRange().GetCount(), resp.Header.Revision, nil
}

// readBlockers reads the keys of the named locks, and adds those without a lease to the mirror.
func (m *monitor) readBlockers(ctx context.Context, names []string) error {
	m.mirror.beginRead()
	kvs, err := m.conn.Etcd.ReadKeys(ctx, names...)
	if err != nil {
		m.mirror.abortRead()
		return err
	}
	m.mirror.finishBlockerRead(kvs)
	return nil
}
