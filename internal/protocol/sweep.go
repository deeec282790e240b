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

// A sweeper removes the keys that a restore has brought back under a live lease. If the restored
// cluster has the same ID and a higher revision, nothing in its responses reveals the restore, and
// the client would keep a lock alive that it released after the backup.
//
// Programs may attach their own keys to the lease, and those must stay. A key belongs to the client
// if the client has used its name recently, or if the key is older than the previous sweep but
// wasn't there then.
type sweeper struct {
	client *Client
	lease  *etcd.Lease

	// The result of the previous sweep:
	revision int64           // etcd had committed this revision before it listed the keys
	foreign  map[string]bool // the program's own keys
}

// run sweeps until the lease is lost. A client that has never released anything sends no requests.
func (s *sweeper) run() {
	ctx, cancel := s.client.during(s.lease.Context())
	defer cancel()
	for ctx.Err() == nil {
		syncutil.Sleep(ctx, sweepInterval)
		if ctx.Err() == nil && s.client.names.HasReleased() {
			s.sweep(etcd.Limit{Ctx: ctx, Deadline: time.Now().Add(sweepInterval)})
		}
	}
}

func (s *sweeper) sweep(limit etcd.Limit) {
	c := s.client
	revision := c.etcd.Revision()
	attached, err := c.etcd.Attached(limit, s.lease)
	if err != nil {
		return
	}
	var mu sync.Mutex // guards foreign
	foreign := map[string]bool{}
	syncutil.ForEach(slices.Collect(maps.Keys(attached)), maxOperations, func(key string) {
		if s.isOurs(limit, key) {
			c.cleanUp(limit, key, s.lease)
			return
		}
		mu.Lock()
		defer mu.Unlock()
		foreign[key] = true
	})
	s.revision, s.foreign = revision, foreign
}

// isOurs reports whether the client wrote a key. When in doubt, it reports false.
func (s *sweeper) isOurs(limit etcd.Limit, key string) bool {
	if name, _ := keys.LockOf(key); s.client.names.Knows(name) || s.client.names.Knows(keys.QueueOf(name)) {
		return true
	}
	if s.foreign[key] || s.revision == 0 {
		return false
	}
	kv, _, _ := s.client.etcd.Read(limit, key) // nil on error
	return kv != nil && kv.ModRevision <= s.revision
}
