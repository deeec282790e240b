package request

import (
	"fmt"
	"sync"
	"time"
)

// A clusterIdentity tracks which cluster the responses come from. All endpoints must belong to one
// cluster, or two clients could each hold the same lock in a different cluster. Comparing the
// cluster ID in every response is free, but it misses two cases; see the [probes] type.
//
// A conflict begins when a second cluster responds, and lasts until [Conn.Settle] accepts one of
// the two. Meanwhile, the Conn is unusable.
//
// The methods that accept a new cluster reset the [history] before they release mu. If they reset
// it later, a response from the new cluster could pass the ID check and then be compared with the
// old cluster's term and revision.
type clusterIdentity struct {
	mu        sync.Mutex // guards the fields below; acquired before history.mu
	id        uint64     // cluster ID in the most recent response that had one
	lastSeen  time.Time  // when that response arrived
	lastProbe time.Time  // when the most recent round of probes began

	conflict  error         // wraps ErrTwoClusters; nil if there is no conflict
	sharedID  bool          // the two clusters share an ID, so the conflict is permanent
	soleFor   time.Duration // how long only one cluster has been responding, as of countedTo
	countedTo time.Time     // when soleFor was last updated or reset
}

// observeCluster checks the cluster ID in a response, and returns the current conflict, if any.
// After a TTL without any response, all leases have expired, so the client accepts a new ID: an
// operator may have restored a backup.
func (c *Conn) observeCluster(id uint64) error {
	if id == 0 {
		return nil
	}
	lost, conflict := c.cluster.observe(id, c.TTL, &c.history)
	if lost != nil {
		c.OnDataLost(lost)
	}
	return conflict
}

// observe records a nonzero cluster ID. It returns the error to pass to [Conn.OnDataLost], if any,
// and the current conflict, if any.
func (ci *clusterIdentity) observe(id uint64, ttl time.Duration, h *history) (lost, conflict error) {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	switch {
	case ci.id == 0 || id == ci.id:
	case ci.conflict != nil:
		ci.soleFor, ci.countedTo = 0, time.Now()
	case ttl > 0 && time.Since(ci.lastSeen) > ttl:
		lost = fmt.Errorf("%w: from cluster %x to %x", ErrRolledBack, ci.id, id)
		h.reset()
	default:
		ci.conflict = fmt.Errorf("%w: %x and %x", ErrTwoClusters, ci.id, id)
		ci.soleFor, ci.countedTo = 0, time.Now()
		lost = ci.conflict
	}
	ci.id, ci.lastSeen = id, time.Now()
	return lost, ci.conflict
}

// observeSharedID records that an endpoint belongs to another cluster with the same ID, and returns
// the conflict. It is permanent, because responses don't show when one of the two clusters is gone.
func (ci *clusterIdentity) observeSharedID() error {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	ci.conflict = fmt.Errorf("%w that share the ID %x", ErrTwoClusters, ci.id)
	ci.sharedID = true
	return ci.conflict
}

// err returns the current conflict, or nil.
func (ci *clusterIdentity) err() error {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	return ci.conflict
}

// Settle must be called about once a second while [Conn.Usable] returns [ErrTwoClusters]. It keeps
// probing the endpoints. Once only one cluster has responded for a whole TTL, the client accepts
// that cluster. It assumes that an operator has replaced the other one with a backup, and by then
// all earlier leases have expired.
func (c *Conn) Settle() {
	lost, permanent := c.cluster.settle(c.TTL, &c.history)
	if permanent {
		return
	}
	if lost != nil {
		c.OnDataLost(lost)
	}
	c.redial()             // the probes may need a login
	c.authTokens.suspect() // a restored cluster ignores requests with an earlier auth token
	c.recheck()
}

// settle updates how long only one cluster has been responding. Once that time exceeds ttl, settle
// resolves the conflict and returns the error to pass to [Conn.OnDataLost]. It does nothing if the
// conflict is permanent.
func (ci *clusterIdentity) settle(ttl time.Duration, h *history) (lost error, permanent bool) {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	if ci.sharedID {
		return nil, true
	}
	now := time.Now()
	if !ci.lastSeen.Before(ci.lastProbe) { // a member has responded since the last probes
		// Cap the step, so that a process pause doesn't count: no probes were sent during it.
		ci.soleFor += min(now.Sub(ci.countedTo), 2*probeInterval)
	}
	ci.countedTo = now
	if ci.conflict != nil && ttl > 0 && ci.soleFor > ttl {
		ci.conflict = nil
		h.reset()
		lost = fmt.Errorf("%w: only cluster %x is responding", ErrRolledBack, ci.id)
	}
	return lost, false
}

// restartCountdown makes [Conn.Settle] wait for another full TTL.
func (ci *clusterIdentity) restartCountdown() {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	ci.soleFor, ci.countedTo = 0, time.Now()
}

// beginProbes reports whether a round of probes may begin now, and records its start if so. It
// returns false if the previous round began less than minInterval ago.
func (ci *clusterIdentity) beginProbes(minInterval time.Duration) bool {
	ci.mu.Lock()
	defer ci.mu.Unlock()
	if time.Since(ci.lastProbe) < minInterval {
		return false
	}
	ci.lastProbe = time.Now()
	return true
}
