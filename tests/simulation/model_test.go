package simulation

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// rules models the keys in etcd and the locks that clients believe they hold, and records a
// violation when the two break a guarantee.
//
// Safety rules, such as mutual exclusion, apply throughout a run. Most rules about timing and
// errors apply only once the simulation has settled; see [simulation.settled]. Faults that continue
// in the calm extend the time limits by the [simulation.slack]. The cases in which a rule doesn't
// apply are listed in exemptions_test.go.
//
// In the simulation, a method that checks or updates this state requires mu to be held, unless its
// comment says that it locks mu.
type rules struct {
	mu          sync.Mutex // guards the fields below, the history, and every lockState, version and hold
	locks       map[string]*lockState
	owners      map[int64]string      // the client that requested each lease
	leases      map[string]int64      // the lease of each existing key
	overwrites  map[int64][]overwrite // the key versions that each revision deleted or replaced
	acked       map[int64]bool        // revisions of writes whose response reached the client
	revision    int64                 // the latest revision
	writer      int64                 // the highest token of any writer of the read-write lock
	reader      int64                 // the highest token of any reader
	restoredAt  time.Time             // when a backup was last restored
	revived     map[string]bool       // the values of the queue entries that restores have brought back
	misledUntil time.Time             // how long clients may rely on keepalives that a deposed leader acknowledged
	rotatedAt   time.Time             // when the password was last changed
	calmAt      time.Time             // when the storm ended; zero until then
	external    bool                  // commits now come from an external writer, not a client
	rejections  []rejection           // read-write try-locks for checkRejections to examine
	reading     map[string]int        // read-lock calls in progress, by client
	inspections int                   // how often inspect has found the simulation settled
	handoffs    int64

	detachments map[acquisition]*detachment // Detach calls so far
	detached    map[int64][]lockToken       // tokens by detached lease; several only after a restore
	tokenCalls  map[tokenCall]bool          // Extend and Release calls so far
	releases    map[lockToken]int           // the number of Release calls that may have taken effect
	outcomes    map[string]int              // how often each call had each outcome
	exempted    map[*exemption]int          // how often each exemption has prevented a violation
}

func newRules() rules {
	return rules{
		locks: map[string]*lockState{}, revived: map[string]bool{}, owners: map[int64]string{}, leases: map[string]int64{},
		overwrites: map[int64][]overwrite{}, acked: map[int64]bool{}, reading: map[string]int{},
		detachments: map[acquisition]*detachment{}, detached: map[int64][]lockToken{}, tokenCalls: map[tokenCall]bool{},
		releases: map[lockToken]int{}, outcomes: map[string]int{}, exempted: map[*exemption]int{},
	}
}

// An overwrite records that a version of a key was deleted or replaced.
type overwrite struct {
	key   string
	lease int64 // the lease of the old version
}

// externally calls do, and attributes everything committed meanwhile to an external writer. The
// versions that do deletes or replaces are excused, because their holders cannot be warned. It
// locks s.mu.
func (s *simulation) externally(what string, do func()) {
	s.mu.Lock()
	s.note("operator: %s", what)
	s.external = true
	s.mu.Unlock()
	do()
	s.mu.Lock()
	s.external = false
	s.mu.Unlock()
}

// granted records the owner of a lease. It locks s.mu.
func (s *simulation) granted(client string, lease int64) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.owners[lease] = client
}

// duplicated records that etcd is about to apply a client's write after its retry. It locks s.mu.
func (s *simulation) duplicated(client, what string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.note("etcd: receives a duplicate from client %s: %s", client, what)
	s.outcomes["duplicate "+what]++
}

// committed updates the model with one commit, and checks that each lock it writes goes to the
// right client. The cluster calls it for every commit. It locks s.mu.
func (s *simulation) committed(events []*mvccpb.Event, leaseEnded bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.net.Committed(events)
	var put []*lockState
	for _, e := range events {
		key, kv, deleted := string(e.Kv.Key), e.Kv, e.Type == clientv3.EventTypeDelete
		if lease, existed := s.leases[key]; existed {
			s.overwrites[kv.ModRevision] = append(s.overwrites[kv.ModRevision], overwrite{key, lease})
		}
		s.revision, s.leases[key] = kv.ModRevision, kv.Lease
		if deleted {
			delete(s.leases, key)
		}
		name, place, queued := strings.Cut(key, queueInfix)
		l := s.lock(name)
		switch {
		case queued:
			s.requeue(l, place, kv, deleted)
		case deleted:
			s.note("etcd: %s is free at revision %d (lease expired or revoked: %t)", name, kv.ModRevision, leaseEnded)
			s.replace(l, nil)
		default:
			s.note("etcd: %s is held by %s at revision %d", name, kv.Value, kv.ModRevision)
			s.replace(l, &version{value: string(kv.Value), revision: kv.ModRevision, lease: kv.Lease, began: time.Now(), previous: l.now})
			put = append(put, l)
		}
	}
	for _, l := range put {
		switch {
		case l.now.isDetached():
			s.checkMove(l, events)
		case l.now.previous.isDetached():
			s.checkHandoff(l)
		default:
			s.checkOrder(l)
		}
	}
}

// replace makes next the current version of a lock, and checks how the previous version or the free
// period ended. next is nil if the key was deleted.
func (s *simulation) replace(l *lockState, next *version) {
	if v := l.now; v != nil {
		v.ended, v.next, v.excused = time.Now(), next, s.external
		s.checkWarned(v)
		if v.isDetached() {
			l.idle = time.Now()
			s.checkPromise(l, v)
		}
	} else {
		s.checkFree(l, grace)
	}
	if next != nil {
		l.versions, l.values = append(l.versions, next), append(l.values, next.value)
	} else {
		l.values = append(l.values, "")
	}
	l.now, l.since = next, time.Now()
}

// recordAcks is a grpc.UnaryClientInterceptor that records the writes whose response reaches the
// client. It locks s.mu.
func (s *simulation) recordAcks(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if resp, ok := reply.(*pb.TxnResponse); ok && err == nil && wrote(resp) {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.acked[resp.Header.Revision] = true
		if simnet.IsMerged(req.(*pb.TxnRequest)) {
			s.outcomes["merged transactions"]++
		}
	}
	return err
}

// wrote reports whether a transaction changed any key.
func wrote(resp *pb.TxnResponse) bool {
	return slices.ContainsFunc(resp.GetResponses(), func(op *pb.ResponseOp) bool {
		return op.GetResponsePut() != nil || op.GetResponseDeleteRange().GetDeleted() > 0 || wrote(op.GetResponseTxn())
	})
}

// forget clears the model of etcd just before a backup is restored. It excuses all current versions
// and resets the highest tokens, because a restored cluster reuses revisions. It locks s.mu.
func (s *simulation) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.restoredAt = time.Now()
	s.note("operator: restores a backup")
	s.leases, s.overwrites = map[string]int64{}, map[int64][]overwrite{}
	clear(s.acked)
	s.writer, s.reader = 0, 0
	s.external = true
	for _, l := range s.locks {
		s.replace(l, nil)
		for lease := range l.queue {
			l.endEntry(lease)
		}
		l.token, l.queue = 0, map[int64]int64{}
	}
	s.external = false
}

// restored loads the keys of a restored backup into the model. It locks s.mu.
func (s *simulation) restored(kvs []*mvccpb.KeyValue) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, kv := range kvs {
		s.leases[string(kv.Key)] = kv.Lease
		name, id, queued := strings.Cut(string(kv.Key), queueInfix)
		if queued {
			s.revived[string(kv.Value)] = true
			s.lock(name).queue[leaseOf(id)] = kv.CreateRevision
			s.lock(name).putEntry(leaseOf(id), kv.Value)
			s.note("etcd: client %s waits for %s again, as %s", s.owners[kv.Lease], name, kv.Value)
		} else if s.lock(name).now == nil {
			s.note("etcd: %s is held by %s again, since revision %d", name, kv.Value, kv.ModRevision)
			s.replace(s.lock(name), &version{value: string(kv.Value), revision: kv.ModRevision, lease: kv.Lease, began: time.Now()})
		}
	}
}

// count records the outcome of a call, so that a run shows which paths it has covered.
func (s *simulation) count(method string, err error) {
	outcome := "another error"
	switch {
	case err == nil:
		outcome = "ok"
	case errors.Is(err, locker.ErrLost):
		outcome = "ErrLost"
	case errors.Is(err, locker.ErrClosed):
		outcome = "ErrClosed"
	case errors.Is(err, locker.ErrNoAnswer):
		outcome = "ErrNoAnswer"
	case errors.Is(err, context.Canceled), errors.Is(err, context.DeadlineExceeded):
		outcome = "canceled"
	}
	s.outcomes[method+": "+outcome]++
}
