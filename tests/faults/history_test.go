package faults

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// A change is a put or deletion of a lock's key in etcd.
type change struct {
	token int64
	value string // "" if the key was deleted
}

// A history combines what the clients recorded with what happened in etcd.
type history struct {
	records []record
	changes map[string][]change // by lock name, in revision order
	faults  []fault
	broken  []string // the violated guarantees
}

// history returns the campaign's history. All clients must have exited.
func (c *campaign) history() *history {
	h := &history{changes: c.changes(), faults: c.faults}
	for _, p := range c.all {
		h.records = append(h.records, p.records...)
	}
	return h
}

// check verifies the campaign's history, and fails the test for each violated guarantee.
func (c *campaign) check() {
	h := c.history()
	h.check()

	counts := map[string]int{}
	for _, r := range h.records {
		counts[r.Kind]++
		if r.Lost {
			counts["lost"]++
		}
		if r.Kind == entered && r.Name == rwName {
			counts[r.Value]++
		}
	}
	c.t.Logf("%d processes: %v", len(c.all), counts)
	c.t.Logf("partition counts in use: %v", h.countsInUse())

	for _, b := range h.broken {
		c.t.Error(b)
	}

	// Clients that acquire nothing break no rule.
	require.Greater(c.t, counts[acquired], 100)
	require.Positive(c.t, counts[reading], "read locks")
	require.Positive(c.t, counts[writing], "write locks")
}

// changes reads the full history of every lock from etcd, which is never compacted in this test.
func (c *campaign) changes() (changes map[string][]change) {
	// This write marks the end of the history.
	last, err := c.etcd.Put(c.t.Context(), prefix+"end", "end")
	require.NoError(c.t, err)

	etcdtest.EventuallyWithin(c.t, time.Minute, "etcd sends its history", func() bool {
		changes = map[string][]change{}
		ctx, cancel := context.WithCancel(c.t.Context())
		defer cancel()

		// Log in again, because a member may not recognize an old auth token.
		for resp := range c.connect().Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithRev(1)) {
			for _, e := range resp.Events {
				if e.Kv.ModRevision == last.Header.Revision {
					return true
				}

				name := string(e.Kv.Key)
				queueEntry := strings.Contains(name, "/.waiting/")
				if !queueEntry {
					changes[name] = append(changes[name], change{token: e.Kv.ModRevision, value: string(e.Kv.Value)})
				}
			}
		}
		return false
	})
	return changes
}

func (h *history) fail(format string, args ...any) {
	h.broken = append(h.broken, fmt.Sprintf(format, args...))
}

const (
	kill  = "client killed"
	stall = "did not run" // a process pause that the client itself recorded
)

// addStalls adds the pauses that the clients recorded to the faults.
func (h *history) addStalls() {
	for _, r := range h.records {
		if r.Kind == stalled {
			h.faults = append(h.faults, fault{what: stall, slot: r.by.slot, from: r.From, to: r.To})
		}
	}
}

// A hold is one version of a lock's key in etcd.
type hold struct {
	change
	began, ended bounds
	client       int
}

// bounds are the earliest and latest time at which an event can have happened.
type bounds struct{ earliest, latest instant }

const never = instant(math.MaxInt64)

// holds returns a lock's holds in order, with the time bounds that the records imply. A hold may
// have no record, if its client was killed or never got the response.
func (h *history) holds(name string, records []record) (holds []hold) {
	anyTime := bounds{earliest: 0, latest: never}
	for _, c := range h.changes[name] {
		if c.value != "" {
			holds = append(holds, hold{change: c, began: anyTime, ended: anyTime})
		}
	}

	for _, r := range records {
		for i := range holds {
			h.narrow(&holds[i], r)
		}
	}
	return holds
}

// narrow updates a hold's bounds with a record, if the record is about that hold.
func (h *history) narrow(held *hold, r record) {
	// etcd may have applied an unsuccessful call, which has a unique value but no token.
	unsuccessful := r.Kind == failed || r.Kind == gaveUp || r.Kind == rejected
	if unsuccessful && r.Value == held.value {
		held.client = r.by.number
		held.began.earliest = r.From
		return
	}
	if r.Token != held.token {
		return
	}

	switch r.Kind {
	case acquired:
		held.client = r.by.number
		held.began = bounds{earliest: r.From, latest: r.To}
		endRecorded := held.ended.earliest > r.From
		if !endRecorded {
			held.ended.earliest = h.heldUntil(r.by, r.From)
		}

	case unlocks:
		held.ended.earliest = r.From

	case ended:
		held.ended.earliest = r.From
		if r.Err == "" { // after an error, the key may outlive the call
			held.ended.latest = r.To
		}
	}
}

// heldUntil returns the time until which p certainly held a lock that it had at the time from, and
// for which it recorded no end.
func (h *history) heldUntil(p *process, from instant) instant {
	if p.killed == 0 {
		return from
	}

	recordMayBeDelayed := slices.ContainsFunc(h.faults, func(f fault) bool {
		return f.what != kill && f.affects(p.slot) && f.lingering(late).overlaps(p.killed, p.killed)
	})
	if recordMayBeDelayed {
		return from // another fault may have kept the process from recording the end
	}

	// The process held the lock until just before the kill, or it would have recorded the end.
	const timeToRecord = warning / 2
	return max(from, p.killed.add(-timeToRecord))
}

// A stay is a critical section: a period in which a client certainly held a lock.
type stay struct {
	record // the entered record
	until  instant
}

func (s stay) writes() bool { return s.Value == writing }

// compareStays orders stays by when they began.
func compareStays(a, b stay) int { return int(a.To - b.To) }

// stays returns the stays in a lock's records, in the order in which they began.
func (h *history) stays(records []record) (stays []stay) {
	ends := map[acquisition]instant{}
	for _, r := range records {
		if r.Kind == left {
			ends[r.acquisition()] = r.From
		}
	}

	for _, r := range records {
		if r.Kind != entered {
			continue
		}
		until, recorded := ends[r.acquisition()]
		if !recorded {
			until = h.heldUntil(r.by, r.To)
		}
		stays = append(stays, stay{record: r, until: until})
	}

	slices.SortFunc(stays, compareStays)
	return stays
}

// partitionStays returns the stays in all partitions, in the order in which they began.
func (h *history) partitionStays() (stays []stay) {
	byName := map[string][]record{}
	for _, r := range h.records {
		if strings.HasPrefix(r.Name, shared) {
			byName[r.Name] = append(byName[r.Name], r)
		}
	}

	for _, records := range byName { // partitions that were acquired together have the same token
		stays = append(stays, h.stays(records)...)
	}
	slices.SortFunc(stays, compareStays)
	return stays
}

// countsInUse returns the partition counts that clients have worked with, in order.
func (h *history) countsInUse() (counts []int) {
	for _, s := range h.partitionStays() {
		counts = append(counts, s.Count)
	}
	return slices.Compact(counts)
}
