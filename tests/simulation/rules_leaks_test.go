package simulation

import (
	"time"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// maxRelease is how long a key may stay after its release, once the simulation has settled.
const maxRelease = time.Second

// checkLeftover checks that a client leaks no locks: it must delete a key that no caller holds
// within the [simulation.leftoverLimit], plus the slack. It applies once the simulation has
// settled.
func (s *simulation) checkLeftover(l *lockState) {
	v := l.current
	if v == nil || len(l.holds) > 0 || l.stopping > 0 {
		return
	}
	if v.byOperator() || v.isDetached() {
		return // no client is responsible for the key
	}

	unused := min(s.unusedFor(l), time.Since(l.stoppedAt))
	limit := s.leftoverLimit(v) + s.slack()
	if unused <= limit {
		return
	}

	inDoAll := l.doAlls > 0
	justLeftByDoAll := !v.claimed() && time.Since(l.blockedAt) <= limit
	if s.exempt(heldByDoAll, inDoAll || justLeftByDoAll) {
		return
	}

	if s.exempt(restoredWaiter, s.wentToRevivedWaiter(v)) {
		return
	}

	leftByEarlyTry := isTry(v.value) && !v.claimed() && !s.writtenWhileSettled(v)
	janitorMayBackOff := s.deaf && min(unused, time.Since(s.calmAt)) <= s.ttl
	if s.exempt(deafJanitor, leftByEarlyTry && janitorMayBackOff) {
		return
	}

	s.broken("the key of %s was left behind at revision %d", l.name, v.revision)
}

// unusedFor returns how long the current version of l has had no holder. The time in which a writer
// waits for readers to leave doesn't count.
func (s *simulation) unusedFor(l *lockState) time.Duration {
	v := l.current
	if v.claimed() {
		return time.Since(v.hold.to)
	}
	return min(time.Since(v.began), s.noReadersFor(l))
}

// leftoverLimit returns how long v may stay in etcd without a holder.
func (s *simulation) leftoverLimit(v *version) time.Duration {
	if !s.writtenWhileSettled(v) {
		return s.recoveryTime()
	}
	if v.claimed() {
		return maxRelease // waiters that give up quickly must not delay the release
	}

	passedWithinClient := v.previous != nil && v.previous.claimed() && s.ownerOf(v.previous) == s.ownerOf(v)
	if passedWithinClient {
		return maxRelease // the goroutine that was to get the lock had given up
	}
	return s.ttl // the key comes from an abandoned, late or duplicate request
}

// writtenWhileSettled reports whether v was written after the simulation had settled. The storm
// must be over.
func (s *simulation) writtenWhileSettled(v *version) bool {
	return v.began.After(s.calmAt.Add(s.recoveryTime()))
}

// checkClosedKeys checks that Close removes all of a client's locks and queue entries, except
// detached locks, or else returns an error. It applies once the simulation has settled.
func (s *simulation) checkClosedKeys(c *client, closeErr error) {
	if closeErr != nil || !s.settled() {
		return
	}

	for key, lease := range s.leases {
		if s.owners[lease] != c.name || keys.IsDetached(lease) {
			continue
		}

		memberIsFrozen := s.gentle
		if s.exempt(lateAfterClose, memberIsFrozen) {
			continue
		}
		s.broken("client %s is closed but left the key %s behind", c.name, key)
	}
}

// checkClosedStats checks that a closed client has no locks, waiters, leases or watches in use.
func (s *simulation) checkClosedStats(c *client, stats locker.Stats) {
	inUse := stats.Held + stats.Waiting + stats.Queued + stats.Sessions + stats.Watches
	if inUse > 0 {
		s.broken("client %s is closed but still reports %+v", c.name, stats)
	}
}

// checkClusterEmpty checks that no key or lease remains a TTL after all clients have exited or
// crashed. Leaked goroutines are found by [run.bubble]. It locks s.mu.
func (s *simulation) checkClusterEmpty() {
	if keys, leases := s.cluster.Size(); keys+leases > 0 {
		s.fail("%d keys and %d leases were left behind", keys, leases)
	}
}
