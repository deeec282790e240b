package top

import (
	"cmp"
	"math"
	"slices"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// A kind is the type of lock that a row shows.
type kind int

const (
	lock    kind = iota // an ordinary lock, or a job that is not running
	blocked             // a lock whose key has no lease
	rwLock
	semaphore
	share
)

// A client holds a lock or waits for one.
type client struct {
	value    string
	mode     string // state.Reading, state.Writing or ""
	slot     int
	lease    int64
	revision int64 // orders clients by arrival
	since    moment
}

// A row is a lock, or all the keys of a read-write lock, a semaphore or a Share. It includes the
// record of the job with the same name.
type row struct {
	name       string
	kind       kind
	holders    []client // oldest first; a Share has one for each assigned partition
	waiters    []client // in FIFO order
	replicas   []client // Share only
	partitions int      // Share only; 0 if the selection excludes some of them
	job        job.Job
}

// fold groups keys into rows. The locks with the most waiters come first, then those that have been
// held the longest, then idle jobs.
func fold(s snapshot) []*row {
	type identity struct {
		name string
		kind kind
	}
	var rows []*row
	index := map[identity]*row{}
	for _, h := range s.Holders() {
		name, kind, isReplica := classify(h)
		r := index[identity{name, kind}]
		if r == nil {
			r = &row{name: name, kind: kind}
			rows, index[identity{name, kind}] = append(rows, r), r
		}
		r.add(s, h, isReplica)
	}
	for _, j := range s.Jobs() {
		var r *row
		for kind := range share {
			r = cmp.Or(r, index[identity{j.Name, kind}])
		}
		if r == nil {
			r = &row{name: j.Name}
			rows = append(rows, r)
		}
		r.job = j
	}
	byArrival := func(a, b client) int { return cmp.Compare(a.revision, b.revision) }
	for _, r := range rows {
		slices.SortStableFunc(r.holders, byArrival)
		slices.SortStableFunc(r.waiters, byArrival)
	}
	slices.SortStableFunc(rows, func(a, b *row) int {
		if c := cmp.Or(len(b.waiters)-len(a.waiters), cmp.Compare(a.oldestToken(), b.oldestToken())); c != 0 {
			return c
		}
		return strings.Compare(a.name, b.name)
	})
	return rows
}

// classify returns the row that a key belongs to. A Share counts as a semaphore until a replica's
// key is added to its row.
func classify(h state.Holder) (name string, k kind, isReplica bool) {
	switch {
	case h.IsPlain():
		return h.Name, blocked, false
	case h.RWLock != "":
		return h.RWLock, rwLock, false
	case h.Semaphore != "":
		name, isReplica = strings.CutSuffix(h.Semaphore, keys.Replicas(""))
		return name, semaphore, isReplica
	}
	return h.Name, lock, false
}

func (r *row) add(s snapshot, h state.Holder, isReplica bool) {
	for _, w := range h.Waiters {
		key := keys.Entry(h.Name, w.Lease)
		if door := s.KVs[h.Name]; h.RWLock != "" && door != nil && door.ModRevision == w.Since {
			key = h.Name // this client has left the queue and waits at the door
		}
		waiter, revision := h.Waiter(w), w.Since
		if key == h.Name {
			revision = 0 // ahead of the queue, although the door was written later
		}
		r.waiters = append(r.waiters, client{value: waiter.Value, mode: waiter.Mode, revision: revision, since: s.history[key].waiting})
	}
	if h.Token == 0 {
		return
	}
	c := client{h.Value, h.Mode, h.Slot, h.Lease, h.Token, s.history[h.Name].holding}
	if !isReplica {
		r.holders = append(r.holders, c)
		return
	}
	r.kind, r.replicas = share, append(r.replicas, c)
	if replica, ok := keys.ReplicaOf(r.name, s.KVs[h.Name]); ok && s.selectsSlotsOf(r.name) {
		r.partitions = max(r.partitions, replica.Knows)
	}
}

// selectsSlotsOf reports whether the selection includes every slot of a semaphore.
func (s snapshot) selectsSlotsOf(name string) bool {
	return s.Need(keys.Slots(keys.SlotQueue(name))) != etcd.Skip
}

// oldestToken returns the fencing token of the longest-standing holder, or a larger number if there
// is no holder.
func (r *row) oldestToken() int64 {
	switch {
	case len(r.holders) > 0:
		return r.holders[0].revision
	case len(r.replicas) > 0:
		return math.MaxInt64 - 1 // a Share with no assigned partitions still sorts before idle jobs
	}
	return math.MaxInt64
}

// leaseOwners returns the clients whose leases keep the row's keys alive.
func (r *row) leaseOwners() []client {
	if r.kind == blocked {
		return nil
	}
	return slices.Concat(r.holders, r.replicas)
}
