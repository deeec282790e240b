package simulation

import (
	"strings"
	"time"
)

// checkLeftover checks that a lock's key does not linger when no caller holds it. A key written
// after the simulation settled may stay for 1 s after its release, or one TTL if it came from an
// abandoned, late or duplicate request. An older key may stay for the recovery time. The slack is
// added to each limit.
//
// An operator's keys, which have no lease, and detached locks aren't leftovers.
func (s *simulation) checkLeftover(l *lockState) {
	v := l.now
	if v == nil || v.lease == 0 || len(l.holds) > 0 || v.isDetached() {
		return
	}
	owner, recent := s.owners[v.lease], v.began.After(s.calmAt.Add(s.recoveryTime()))
	unused, most := min(time.Since(v.began), s.noReadersFor(l)), s.recoveryTime()
	switch {
	case v.hold != nil:
		unused = time.Since(v.hold.to)
		if recent { // waiters that give up quickly must not delay the release
			most = time.Second
		}
	case recent && v.previous != nil && v.previous.hold != nil && s.owners[v.previous.lease] == owner:
		// A release passed the lock to another goroutine in the client, which had given up.
		most = time.Second
	case recent:
		most = s.ttl
	}
	most += s.slack()
	tried := v.hold == nil && !recent && strings.HasSuffix(v.value, impatient)
	if unused > most && s.unless(heldByDoAll, l.grouped > 0 || v.hold == nil && time.Since(l.parted) <= most) &&
		s.unless(restoredWaiter, v.hold == nil && s.revived[v.value]) &&
		s.unless(deafJanitor, s.deaf && tried && min(unused, time.Since(s.calmAt)) <= s.ttl) {
		s.broken("the key of %s was left behind at revision %d", l.name, v.revision)
	}
}
