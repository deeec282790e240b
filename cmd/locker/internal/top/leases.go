package top

import (
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const (
	leaseInterval = 2 * time.Second // between two rounds of lease reads

	// maxLeases bounds the requests in one round. If folded rows have more leases than that,
	// successive rounds take turns.
	maxLeases = 200
)

// A leaseTable passes lease IDs from the screen to [monitor.pollLeases], and lifetimes back. It is
// safe for concurrent use.
type leaseTable struct {
	mu        sync.Mutex
	wanted    []int64                  // sorted
	last      int64                    // the ID with which the previous batch ended
	lifetimes map[int64]state.Lifetime // replaced, never modified
	responded time.Time                // when a round last succeeded
	err       error                    // the last round's error
}

// want sets the leases to poll. ids must be sorted.
func (t *leaseTable) want(ids []int64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.wanted = ids
}

// nextBatch returns the leases to read in the next round.
func (t *leaseTable) nextBatch() []int64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	if len(t.wanted) <= maxLeases {
		return t.wanted
	}
	i, _ := slices.BinarySearch(t.wanted, t.last+1)
	batch := slices.Concat(t.wanted[i:], t.wanted[:i])[:maxLeases]
	t.last = batch[maxLeases-1]
	return batch
}

// store records the outcome of a round.
func (t *leaseTable) store(batch []int64, read map[int64]state.Lifetime, err error, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.err = err; err != nil {
		return
	}
	lifetimes := make(map[int64]state.Lifetime, len(t.wanted))
	for _, id := range t.wanted {
		if l, ok := t.lifetimes[id]; ok {
			lifetimes[id] = l
		}
	}
	for _, id := range batch {
		delete(lifetimes, id)
	}
	maps.Copy(lifetimes, read)
	t.lifetimes, t.responded = lifetimes, now
}

func (t *leaseTable) load() (lifetimes map[int64]state.Lifetime, responded time.Time, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.lifetimes, t.responded, t.err
}

// pollLeases reads the wanted leases until ctx is done. Each round ends with a linearizable read,
// so it doubles as a health check. requests bounds the reads.
func (m *monitor) pollLeases(ctx, requests context.Context) {
	var tracker state.Tracker
	ticks := time.NewTicker(leaseInterval)
	defer ticks.Stop()
	for {
		select {
		case <-ticks.C:
		case <-m.firstRows:
		case <-ctx.Done():
			return
		}
		batch := m.leases.nextBatch()
		read, err := tracker.Read(requests, m.conn.Etcd, m.probeKey(), batch)
		m.leases.store(batch, read, err, time.Now())
		syncutil.Notify(m.updated)
	}
}
