package top

import (
	"cmp"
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

	// restFactor limits work that grows with the keyspace to about 5% of the time.
	restFactor = 20

	// maxRestPerKey is restFactor times what a slow member needs to scan one key.
	maxRestPerKey = 500 * time.Microsecond
)

// restAfter returns how long to pause after processing n keys. The elapsed time alone is no measure
// of the work, because it includes any outage of etcd and any pause of this process.
func restAfter(elapsed time.Duration, n int64) time.Duration {
	return min(restFactor*elapsed, time.Duration(n)*maxRestPerKey)
}

// readKeys runs until ctx is done, and reads what the watch cannot supply: all keys after a gap,
// and keys without a lease that block waiters. It retries failed reads, except for the first scan.
// requests bounds the reads.
func (m *monitor) readKeys(ctx, requests context.Context) {
	select {
	case <-m.watchGap: // changes between a scan and the opening of the watch would be missed
	case <-ctx.Done():
	}
	var nextScan time.Time
	for ; ctx.Err() == nil; m.pause(ctx) {
		var err error
		if m.mirror.status().needsScan() && !time.Now().Before(nextScan) {
			var rest time.Duration
			rest, err = m.scan(requests)
			nextScan = time.Now().Add(max(rest, readInterval))
		} else if names := m.mirror.blockers(); len(names) > 0 {
			err = m.readBlockers(requests, names)
		} else {
			if !m.mirror.status().needsScan() {
				m.readErr.Store(nil) // a failed read of blockers no longer matters
			}
			continue
		}
		switch {
		case err == nil:
			m.readErr.Store(nil)
		case !m.mirror.status().loaded():
			m.fail(err)
			return
		default:
			m.readErr.Store(&err)
		}
		syncutil.Notify(m.updated)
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

// scan reads all selected keys into the mirror. Even if it fails, it returns how long to rest
// before the next scan.
func (m *monitor) scan(ctx context.Context) (rest time.Duration, err error) {
	// This request waits out an outage. The scan that follows covers the gaps reported meanwhile.
	if err := m.conn.Etcd.Readable(m.conn.Etcd.Within(ctx), m.probeKey(), false); err != nil {
		return 0, err
	}
	gaps, began := m.mirror.beginRead(), time.Now()
	n, revision, err := m.count(ctx)
	var k state.Keyspace
	if err == nil {
		k, err = state.Read(ctx, m.conn, m.selection)
	}
	if err == nil {
		m.mirror.finishScan(k, revision, gaps, time.Now())
	} else {
		m.mirror.abortRead()
	}
	return restAfter(time.Since(began), n), err
}

// count returns the number of keys that a scan has to list, and etcd's current revision.
func (m *monitor) count(ctx context.Context) (n, revision int64, err error) {
	op := keys.Page(cmp.Or(m.selection.Prefix, "\x00"), m.selection.Prefix, 0)
	op.GetRequestRange().CountOnly = true
	r := m.conn.Etcd.CommitAlone(m.conn.Etcd.Within(ctx), &pb.TxnRequest{Success: []*pb.RequestOp{op}})
	if r.Err != nil {
		return 0, 0, r.Err
	}
	return r.Value.Responses[0].GetResponseRange().GetCount(), r.Value.Header.Revision, nil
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
