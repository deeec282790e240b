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

	// maxOffScreen is how many leases that are off the screen one round checks for an unresponsive
	// holder. It is about a screenful, so that top stays cheap on a large cluster.
	maxOffScreen = 24
)

// A leaseTable passes lease IDs from the screen to [monitor.pollLeases], and lifetimes back. It is
// safe for concurrent use.
type leaseTable struct {
	mu        sync.Mutex
	onScreen  rotation // the leases on the screen
	all       rotation
	lifetimes map[int64]state.Lifetime // replaced, never modified
	responded time.Time                // when a round last succeeded
	err       error                    // the last round's error
}

// A rotation hands out lease IDs in turns.
type rotation struct {
	ids  []int64 // sorted; replaced, never modified
	last int64   // the ID with which the previous turn ended
}

// next returns up to n IDs, skipping those in the sorted list skip. It starts where the previous
// turn ended, and wraps around.
func (r *rotation) next(n int, skip []int64) (ids []int64) {
	start, _ := slices.BinarySearch(r.ids, r.last+1)
	for i := 0; i < len(r.ids) && len(ids) < n; i++ {
		r.last = r.ids[(start+i)%len(r.ids)]
		if _, skipped := slices.BinarySearch(skip, r.last); !skipped {
			ids = append(ids, r.last)
		}
	}
	return ids
}

// setIDs sets the leases to poll in every round, and all leases, which take turns. Both lists must
// be sorted.
func (t *leaseTable) setIDs(ids, all []int64) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.onScreen.ids = ids
	t.all.ids = all
}

// nextBatch returns the leases to read in the next round.
func (t *leaseTable) nextBatch() []int64 {
	t.mu.Lock()
	defer t.mu.Unlock()

	onScreen := t.onScreen.next(maxLeases, nil /* skip */)
	room := min(maxOffScreen, maxLeases-len(onScreen))
	offScreen := t.all.next(room, t.onScreen.ids)
	return append(onScreen, offScreen...)
}

// store records the outcome of a round of lease reads. batch lists the requested leases, and the
// map holds those that etcd reported.
func (t *leaseTable) store(batch []int64, read map[int64]state.Lifetime, err error, now time.Time) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.err = err
	if err != nil {
		return
	}

	// A round may not cover all leases on the screen, so they keep their lifetimes until their next
	// turn. The view may still be reading the old map, so build a new one.
	updated := make(map[int64]state.Lifetime, len(t.onScreen.ids))
	for _, id := range t.onScreen.ids {
		if lifetime, ok := t.lifetimes[id]; ok {
			updated[id] = lifetime
		}
	}

	// A lease that etcd didn't report in time loses its old lifetime, and counts as unread again.
	for _, id := range batch {
		delete(updated, id)
	}
	maps.Copy(updated, read) // a lease that stays off the screen is kept for only one round

	t.lifetimes = updated
	t.responded = now
}

// load returns the lifetimes as of the last successful round, the time of that round, and the error
// of the latest round. The caller must not modify the map.
func (t *leaseTable) load() (lifetimes map[int64]state.Lifetime, responded time.Time, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.lifetimes, t.responded, t.err
}

// pollLeases reads a batch of leases in each round, until ctx is done. Each round ends with a
// linearizable read of the probe key, so it doubles as a health check. The reads use requestCtx,
// which outlives ctx briefly so that they can finish, because etcd logs an error for a canceled
// read.
func (m *monitor) pollLeases(ctx, requestCtx context.Context) {
	var tracker state.Tracker
	ticks := time.NewTicker(leaseInterval)
	defer ticks.Stop()

	for {
		select {
		case <-ticks.C:
		case <-m.firstRows: // fill in the first screen without waiting for a tick
		case <-ctx.Done():
			return
		}

		batch := m.leases.nextBatch()
		read, err := tracker.Read(requestCtx, m.conn.Etcd, m.probeKey(), batch)
		m.leases.store(batch, read, err, time.Now())
		syncutil.Notify(m.updated)
	}
}
