package trust

import (
	"fmt"
	"sync"
	"time"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

// A clusterIdentity tracks which cluster the responses come from. All endpoints must belong to one
// cluster, or two clients could each hold the same lock in a different cluster. Comparing the
// cluster ID in every response is free, but it misses some cases; see verify.go.
//
// A conflict begins when a second cluster responds, and lasts until [Checker.Settle] accepts one of
// the two. Meanwhile, no response is trusted.
//
// The methods that accept a new cluster reset the [history] before they release mu. If they reset
// it later, a response from the new cluster could pass the ID check and then be compared with the
// old cluster's term and revision.
type clusterIdentity struct {
	mu        sync.Mutex // guards the fields below; acquired before history.mu
	id        uint64     // cluster ID in the most recent response that had one
	lastSeen  time.Time  // when that response arrived
	lastCheck time.Time  // when the most recent identity checks began

	conflict      error         // wraps failure.ErrTwoClusters; nil if there is no conflict
	original      uint64        // ID of the cluster that the client used before the conflict
	sharedID      bool          // the two clusters share an ID, so the conflict is permanent
	oneClusterFor time.Duration // how long only one cluster has responded, as of countedUntil
	countedUntil  time.Time     // when oneClusterFor was last updated or reset
}

// observeCluster checks the cluster ID in a response, and returns the current conflict, if any.
func (c *Checker) observeCluster(id uint64) error {
	if id == 0 {
		return nil // the response doesn't name its cluster
	}

	dataLoss, conflict := c.cluster.observe(id, c.config.TTL, &c.history)
	if dataLoss != nil {
		c.config.OnDataLost(dataLoss)
	}
	return conflict
}

// observe records a nonzero cluster ID. It returns the error to pass to Config.OnDataLost, if any,
// and the current conflict, if any.
func (ci *clusterIdentity) observe(id uint64, ttl time.Duration, h *history) (dataLoss, conflict error) {
	ci.mu.Lock()
	defer ci.mu.Unlock()

	if ci.id != 0 && id != ci.id {
		dataLoss = ci.observeChangeLocked(id, ttl, h)
	}
	ci.id = id
	ci.lastSeen = time.Now()
	return dataLoss, ci.conflict
}

// observeChangeLocked handles a cluster ID that differs from the one in the previous response. It
// returns the error to pass to Config.OnDataLost, if any.
func (ci *clusterIdentity) observeChangeLocked(id uint64, ttl time.Duration, h *history) (dataLoss error) {
	if ci.conflict != nil {
		// Both clusters are still responding, and the conflict has already been reported.
		ci.restartSettlingLocked()
		return nil
	}

	if ttl > 0 && time.Since(ci.lastSeen) > ttl {
		// After a TTL without any response, all leases have expired, so accept the new ID: an
		// operator may have restored a backup.
		dataLoss = fmt.Errorf("%w: from cluster %x to %x", failure.ErrRolledBack, ci.id, id)
		h.reset()
		return dataLoss
	}

	ci.conflict = fmt.Errorf("%w: %x and %x", failure.ErrTwoClusters, ci.id, id)
	ci.restartSettlingLocked()
	ci.original = ci.id // if this cluster remains, settle keeps the history
	return ci.conflict
}

// restartSettlingLocked restarts the wait for a TTL in which only one cluster responds.
func (ci *clusterIdentity) restartSettlingLocked() {
	ci.oneClusterFor = 0
	ci.countedUntil = time.Now()
}

// observeSharedID records that an endpoint belongs to another cluster with the same ID, and returns
// the conflict. It is permanent, because responses don't show when one of the two clusters is gone.
func (ci *clusterIdentity) observeSharedID() error {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	ci.conflict = fmt.Errorf("%w that share the ID %x", failure.ErrTwoClusters, ci.id)
	ci.sharedID = true
	return ci.conflict
}

// Conflict returns an error that wraps [failure.ErrTwoClusters] while the endpoints are known to
// belong to two clusters. Otherwise it returns nil.
func (c *Checker) Conflict() error {
	c.cluster.mu.Lock()
	defer c.cluster.mu.Unlock()
	return c.cluster.conflict
}

// Settle must be called about once a second during a [Checker.Conflict]. It keeps checking the
// endpoints. Once only one cluster has responded for a whole TTL, the client accepts that cluster.
// By then, all earlier leases have expired. Unless it is the original cluster, the client assumes
// that an operator has restored a backup. Settle returns false if the conflict is permanent.
func (c *Checker) Settle() bool {
	dataLoss, permanent := c.cluster.settle(c.config.TTL, &c.history)
	if permanent {
		return false
	}
	if dataLoss != nil {
		c.config.OnDataLost(dataLoss)
	}

	// Give both clusters a chance to respond before the next call.
	c.config.Members.Redial()
	c.Recheck()
	return true
}

// settle updates how long only one cluster has been responding. Once that time exceeds ttl, settle
// resolves the conflict and returns the error to pass to Config.OnDataLost, if any. It does nothing
// if the conflict is permanent.
func (ci *clusterIdentity) settle(ttl time.Duration, h *history) (dataLoss error, permanent bool) {
	ci.mu.Lock()
	defer ci.mu.Unlock()

	if ci.sharedID {
		return nil, true
	}

	// Time counts only while a cluster responds, because silence doesn't show which one remains.
	now := time.Now()
	respondedSinceChecks := !ci.lastSeen.Before(ci.lastCheck)
	if respondedSinceChecks {
		// Cap the step, so that a process pause doesn't count: no checks were sent during it.
		const maxStep = 2 * checkInterval
		ci.oneClusterFor += min(now.Sub(ci.countedUntil), maxStep)
	}
	ci.countedUntil = now

	leasesExpired := ttl > 0 && ci.oneClusterFor > ttl
	if ci.conflict == nil || !leasesExpired {
		return nil, false
	}

	ci.conflict = nil
	if ci.id == ci.original {
		// An endpoint has briefly led elsewhere. The history still applies, and would reveal a
		// rollback.
		return nil, false
	}

	// The other cluster remains, so assume that an operator has restored a backup.
	h.reset()
	return fmt.Errorf("%w: only cluster %x is responding", failure.ErrRolledBack, ci.id), false
}

// beginChecks reports whether identity checks may begin now, and records their start if so.
func (ci *clusterIdentity) beginChecks() bool {
	ci.mu.Lock()
	defer ci.mu.Unlock()

	if time.Since(ci.lastCheck) < checkInterval {
		return false
	}
	ci.lastCheck = time.Now()
	return true
}
