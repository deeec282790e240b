package protocol

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// sweepInterval is the time between two sweeps of a lease.
const sweepInterval = time.Minute

// A sweeper removes the keys that a restore from backup has brought back under a live lease. If the
// restored cluster has the same ID and a higher revision, nothing in its responses reveals the
// restore. Without the sweeper, the client would then keep alive a lock that it had released after
// the backup was taken.
//
// Programs may attach their own keys to the lease, and those keys must stay. The sweeper treats a
// key as the client's in two cases:
//
//   - The client has used the key's name recently.
//   - The key was written before the previous sweep, but that sweep didn't find it. Only a restore
//     can explain that.
type sweeper struct {
	client *Client
	lease  *etcd.Lease

	// The result of the previous sweep:
	prevRevision int64           // a revision that etcd had committed before the keys were listed
	prevForeign  map[string]bool // keys that were not recognized as the client's
}

// run sweeps until the lease is lost. A client that has never released anything sends no requests,
// because a restore can only bring back keys that were deleted.
func (s *sweeper) run() {
	ctx, cancel := s.client.callContext(s.lease.Context())
	defer cancel()

	for ctx.Err() == nil {
		syncutil.Sleep(ctx, sweepInterval)
		if ctx.Err() == nil && s.client.names.HasReleased() {
			s.sweep(etcd.Limit{Ctx: ctx, Deadline: time.Now().Add(sweepInterval)})
		}
	}
}

// sweep lists the lease's keys, and removes those that the client wrote but is no longer using.
func (s *sweeper) sweep(limit etcd.Limit) {
	c := s.client
	revision := c.etcd.Revision() // taken first, so that the listing covers every write up to it
	attached, err := c.etcd.Attached(limit, s.lease)
	if err != nil {
		return // the next sweep tries again
	}

	var mu sync.Mutex // guards the foreign map
	foreign := map[string]bool{}
	listed := slices.Collect(maps.Keys(attached))
	syncutil.ForEach(listed, maxOperations, func(key string) {
		if s.isOurs(limit, key) {
			c.cleanUp(limit, key, s.lease)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		foreign[key] = true
	})

	// The next sweep needs these to recognize a restored key; see isOurs.
	s.prevRevision = revision
	s.prevForeign = foreign
}

// isOurs reports whether the client wrote a key. When in doubt, it reports false.
func (s *sweeper) isOurs(limit etcd.Limit, key string) bool {
	names := s.client.names
	name, _ := keys.LockOf(key)
	if names.Knows(name) || names.Knows(keys.QueueOf(name)) {
		return true // the client has recently used the name or, for a slot, its semaphore
	}
	if s.prevForeign[key] || s.prevRevision == 0 {
		return false // the previous sweep found the key too, or there was no previous sweep
	}

	// If the key is older than the sweep that didn't find it, a restore has brought it back.
	kv, _, _ := s.client.etcd.Read(limit, key) // nil on error
	return kv != nil && kv.ModRevision <= s.prevRevision
}
