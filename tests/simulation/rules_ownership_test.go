package simulation

import (
	"slices"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// checkOwnKeys checks that a client never steals another client's lock or queue position, even if
// its request reaches etcd late: a transaction may delete or replace only the client's own keys.
// It may also delete the queue entry of the waiter that it hands the lock to, and change a detached
// lock for which it has called Release.
//
// The network calls it for every transaction. It locks s.mu.
func (s *simulation) checkOwnKeys(client string, received time.Time, resp *pb.TxnResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if !wrote(resp) {
		return
	}
	if s.restoredAfter(received) {
		return // the revision belongs to the discarded history
	}

	revision := resp.Header.Revision
	for _, old := range s.overwrites[revision] {
		owner := s.owners[old.lease]
		foreign := owner != "" && owner != client
		if !foreign {
			continue
		}

		releasedByToken := keys.IsDetached(old.lease) && s.called(client, "Release", old.lease)
		if releasedByToken || s.handedOffTo(old, revision) {
			continue
		}
		s.broken("client %s modified the key %s, which belongs to client %s", client, old.key, owner)
	}
}

// handedOffTo reports whether old is the queue entry of a waiter that got its lock or a slot at
// this revision.
func (s *simulation) handedOffTo(old overwrite, revision int64) bool {
	name, _, isEntry := strings.Cut(old.key, queueInfix)
	if !isEntry {
		return false
	}

	waiterGot := func(name string) bool {
		return slices.ContainsFunc(s.lock(name).versions, func(v *version) bool {
			return v.revision == revision && v.lease == old.lease
		})
	}
	if name == slotQueue {
		return slices.ContainsFunc(slotNames(s.slots), waiterGot)
	}
	return waiterGot(name)
}

// checkOwnLeases applies the rules for keepalives and revocations to a request that c is about to
// send. These requests have no condition, so one with the wrong lease is unsafe whenever it
// arrives. It locks s.mu.
func (s *simulation) checkOwnLeases(c *client, request any) {
	s.mu.Lock()
	defer s.mu.Unlock()

	switch r := request.(type) {
	case *pb.LeaseKeepAliveRequest:
		s.checkKeepalive(c, r.ID)
	case *pb.LeaseRevokeRequest:
		s.checkRevocation(c, r.ID)
	}
}

// checkKeepalive checks that a client keeps only its own locks alive. A detached lock is
// independent of its client, so only Extend with its token may renew it.
func (s *simulation) checkKeepalive(c *client, lease int64) {
	owner := s.owners[lease]
	neverGranted := owner == ""
	own := owner == c.name && !keys.IsDetached(lease)
	if neverGranted || own || s.called(c.name, "Extend", lease) {
		return
	}
	s.broken("client %s renewed a lease of client %s without calling Extend with its token", c.name, owner)
}

// checkRevocation checks that a client never revokes another client's lease, except to release a
// detached lock with its token.
func (s *simulation) checkRevocation(c *client, lease int64) {
	owner := s.owners[lease]
	neverGranted := owner == ""
	if neverGranted || owner == c.name || s.called(c.name, "Release", lease) {
		return
	}
	s.broken("client %s revoked a lease of client %s without calling Release with its token", c.name, owner)
}
