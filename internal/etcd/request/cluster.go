package request

import (
	"fmt"
	"time"
)

// All endpoints must belong to one cluster, or two clients could each hold the same lock in a
// different cluster. Comparing the cluster ID in every response is free, but not enough:
//
//   - Errors carry no ID, so a cluster that rejects the client's auth token would go unnoticed.
//   - Clusters that were started with the same flags share an ID.
//
// The client therefore probes every endpoint before it uses its first lease, and again after a
// member has rejected its auth token. Clusters that share an ID and reject each other's auth tokens
// are not detected, because telling them apart takes repeated logins.
const (
	// maxStart is how long a new client waits for the probe of an unresponsive member, unless its
	// other requests are slow too.
	maxStart = 500 * time.Millisecond

	// probeInterval is the shortest time between two rounds of probes.
	probeInterval = time.Second
)

// observeCluster checks the cluster ID in a response. After a TTL without any response, all leases
// have expired, so the client accepts a new ID: an operator may have restored a backup.
func (c *Conn) observeCluster(id uint64) error {
	if id == 0 {
		return nil
	}
	c.mu.Lock()
	var lost error
	switch {
	case c.cluster == 0 || id == c.cluster:
	case c.mixed != nil:
		c.settled, c.counted = 0, time.Now()
	case c.TTL > 0 && time.Since(c.identified) > c.TTL:
		lost = fmt.Errorf("%w: from cluster %x to %x", ErrRolledBack, c.cluster, id)
		c.forgetHistory()
	default:
		c.mixed = fmt.Errorf("%w: %x and %x", ErrTwoClusters, c.cluster, id)
		c.settled, c.counted = 0, time.Now()
		lost = c.mixed
	}
	c.cluster, c.identified = id, time.Now()
	err := c.mixed
	c.mu.Unlock()
	if lost != nil {
		c.OnDataLost(lost)
	}
	return err
}

// observeTwin records that an endpoint belongs to another cluster with the same ID. That is final,
// because responses don't show when one of the two clusters is gone.
func (c *Conn) observeTwin() {
	c.mu.Lock()
	err := fmt.Errorf("%w that share the ID %x", ErrTwoClusters, c.cluster)
	c.mixed, c.twins = err, true
	c.mu.Unlock()
	c.OnDataLost(err)
}

// forgetHistory makes the client trust the revisions and terms of another cluster. The caller must
// hold mu.
func (c *Conn) forgetHistory() {
	c.term, c.revision = 0, 0
	c.restores++
}

// isMixed reports whether the endpoints are known to belong to two clusters.
func (c *Conn) isMixed() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.mixed != nil
}

// Settle must be called about once a second while Usable returns ErrTwoClusters. Once only one
// cluster has responded for a TTL, the client accepts it: an operator has replaced the other one
// with a backup, and all earlier leases have expired.
func (c *Conn) Settle() {
	c.mu.Lock()
	if c.twins {
		c.mu.Unlock()
		return
	}
	now := time.Now()
	if !c.identified.Before(c.probed) { // a member has responded since the last probes
		c.settled += min(now.Sub(c.counted), 2*probeInterval) // a paused process probes nothing
	}
	c.counted = now
	accepted := c.mixed != nil && c.TTL > 0 && c.settled > c.TTL
	if accepted {
		c.mixed = nil
		c.forgetHistory()
	}
	cluster := c.cluster
	c.mu.Unlock()
	if accepted {
		c.OnDataLost(fmt.Errorf("%w: only cluster %x is responding", ErrRolledBack, cluster))
	}
	c.Redial()         // the probes may need a login
	c.tokens.suspect() // a restored cluster ignores requests with an earlier auth token
	c.recheck()
}

// restartCountdown makes Settle wait for another TTL.
func (c *Conn) restartCountdown() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.settled, c.counted = 0, time.Now()
}
