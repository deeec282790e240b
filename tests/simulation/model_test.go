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
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// A model tracks the keys in etcd, and the locks that clients believe they hold. It applies the
// rules as it changes.
//
// Safety rules, such as mutual exclusion, apply throughout a run. Most rules about timing and
// errors apply only once the simulation has settled; see [simulation.settled]. Faults that continue
// in the calm extend the time limits by the [simulation.slack].
//
// In model*_test.go and rules_*_test.go, a method that reads or updates the model requires mu to be
// held, unless its comment says that it locks mu. The methods of [jobs] have their own mutex.
type model struct {
	mu sync.Mutex // guards the fields below, the history, and every lockState, version and hold

	// The contents of etcd.
	locks      map[string]*lockState
	owners     map[int64]string      // the client that requested each lease
	leases     map[string]int64      // the lease of each existing key
	overwrites map[int64][]overwrite // the key versions that each revision deleted or replaced
	acked      map[int64]bool        // revisions of writes whose response reached the client
	revision   int64                 // the latest revision

	// The faults so far.
	calmAt      time.Time       // when the storm ended; zero until then
	external    bool            // commits now come from an external writer, not a client
	restoredAt  time.Time       // when a backup was last restored
	revived     map[string]bool // the values of the queue entries that restores have brought back
	misledUntil time.Time       // how long clients may rely on a deposed leader's keepalive responses
	rotatedAt   time.Time       // when the password was last changed
	electionAt  time.Time       // when the latest election of a quiet seed began

	// The read-write lock.
	writerToken int64          // the highest token of any writer
	readerToken int64          // the highest token of any reader
	rejections  []rejection    // try-locks for checkRejections to examine
	reading     map[string]int // read-lock calls in progress, by client

	// Detached locks.
	detachments map[acquisition]*detachment // Detach calls so far
	detached    map[int64][]lockToken       // tokens by detached lease; several only after a restore
	tokenCalls  map[tokenCall]bool          // Extend and Release calls so far
	releases    map[lockToken]int           // the number of Release calls that may have taken effect

	// What the run has covered.
	inspections int            // how often inspect has found the simulation settled
	handoffs    int64          // how often a lock has gone to a different client
	outcomes    map[string]int // how often each call had each outcome
	slotWrites  []slotWrite    // the rewrites and the attempts of bursts since any restore
}

func newModel() model {
	return model{
		locks:       map[string]*lockState{},
		owners:      map[int64]string{},
		leases:      map[string]int64{},
		overwrites:  map[int64][]overwrite{},
		acked:       map[int64]bool{},
		revived:     map[string]bool{},
		reading:     map[string]int{},
		detachments: map[acquisition]*detachment{},
		detached:    map[int64][]lockToken{},
		tokenCalls:  map[tokenCall]bool{},
		releases:    map[lockToken]int{},
		outcomes:    map[string]int{},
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

// beginElection records that etcd is about to lose its leader in a quiet seed. It locks s.mu.
func (s *simulation) beginElection(outage time.Duration) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.electionAt = time.Now()
	s.note("etcd has no leader for %v", outage)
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

	var written []*lockState
	for _, e := range events {
		s.recordKey(e)

		name, leaseID, isEntry := strings.Cut(string(e.Kv.Key), queueInfix)
		l := s.lock(name)
		deleted := e.Type == mvccpb.DELETE
		switch {
		case isEntry && deleted:
			s.dequeue(l, leaseOf(leaseID), e.Kv)
		case isEntry:
			s.enqueue(l, leaseOf(leaseID), e.Kv)
		case deleted:
			s.note("etcd: %s is free at revision %d (lease expired or revoked: %t)", name, e.Kv.ModRevision, leaseEnded)
			s.replace(l, nil)
		default:
			s.note("etcd: %s is held by %s at revision %d", name, e.Kv.Value, e.Kv.ModRevision)
			s.replace(l, newVersion(e.Kv, l.current))
			written = append(written, l)
		}
	}

	// These rules need the queues as the whole commit has left them.
	for _, l := range written {
		switch v := l.current; {
		case v.isDetached():
			s.detached[v.lease] = append(s.detached[v.lease], lockToken{l.name, v.revision})
			s.checkMove(l, events)
		case v.previous.isDetached():
			s.checkDetachedHandoff(l)
		default:
			s.checkHandoff(l)
			s.checkOrder(l)
			s.countRewrite(l, events)
			s.countBurst(l)
		}
	}
}

// recordKey records the lease that an event gives its key, and the version that it overwrites.
func (s *simulation) recordKey(e *mvccpb.Event) {
	key := string(e.Kv.Key)
	s.revision = e.Kv.ModRevision
	if lease, existed := s.leases[key]; existed {
		s.overwrites[s.revision] = append(s.overwrites[s.revision], overwrite{key, lease})
	}

	s.leases[key] = e.Kv.Lease
	if e.Type == mvccpb.DELETE {
		delete(s.leases, key)
	}
}

// replace makes next the current version of a lock, and checks how the previous version or the free
// period ended. next is nil if the key was deleted.
func (s *simulation) replace(l *lockState, next *version) {
	if v := l.current; v != nil {
		v.ended = time.Now()
		v.next = next
		v.excused = s.external
		s.checkWarned(v)
		if v.isDetached() {
			l.idleSince = time.Now()
			s.checkPromise(l, v)
		}
	} else {
		s.checkFree(l, grace)
	}

	if next != nil {
		l.versions = append(l.versions, next)
		l.values = append(l.values, next.value)
	} else {
		l.values = append(l.values, "")
	}
	l.current = next
	l.changedAt = time.Now()
}

// recordAcks is a grpc.UnaryClientInterceptor that records the writes whose response reaches the
// client. It locks s.mu.
func (s *simulation) recordAcks(ctx context.Context, method string, req, reply any,
	cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	resp, isTxn := reply.(*pb.TxnResponse)
	if err != nil || !isTxn || !wrote(resp) {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.acked[resp.Header.Revision] = true
	if simnet.IsMerged(req.(*pb.TxnRequest)) {
		s.outcomes["merged transactions"]++
	}
	return nil
}

// wrote reports whether a transaction changed any key.
func wrote(resp *pb.TxnResponse) bool {
	return slices.ContainsFunc(resp.GetResponses(), func(op *pb.ResponseOp) bool {
		put := op.GetResponsePut() != nil
		deleted := op.GetResponseDeleteRange().GetDeleted() > 0
		return put || deleted || wrote(op.GetResponseTxn())
	})
}

// forget clears the model of etcd just before a backup is restored. It excuses all current versions
// and resets the highest tokens, because a restored cluster reuses revisions. It locks s.mu.
func (s *simulation) forget() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.restoredAt = time.Now()
	s.note("operator: restores a backup")

	s.leases = map[string]int64{}
	s.overwrites = map[int64][]overwrite{}
	clear(s.acked)
	s.slotWrites = nil
	s.writerToken = 0
	s.readerToken = 0

	s.external = true
	for _, l := range s.locks {
		s.replace(l, nil)
		for lease := range l.queue {
			l.endEntry(lease)
		}
		l.token = 0
		l.queue = map[int64]int64{}
	}
	s.external = false
}

// restored loads the keys of a restored backup into the model. It locks s.mu.
func (s *simulation) restored(kvs []*mvccpb.KeyValue) {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, kv := range kvs {
		s.leases[string(kv.Key)] = kv.Lease

		name, leaseID, isEntry := strings.Cut(string(kv.Key), queueInfix)
		l := s.lock(name)
		if isEntry {
			s.revived[string(kv.Value)] = true
			l.queue[leaseOf(leaseID)] = kv.CreateRevision
			l.putEntry(leaseOf(leaseID), kv.Value)
			s.note("etcd: client %s waits for %s again, as %s", s.owners[kv.Lease], name, kv.Value)
		} else if l.current == nil {
			s.note("etcd: %s is held by %s again, since revision %d", name, kv.Value, kv.ModRevision)
			s.replace(l, newVersion(kv, nil))
		}
	}
}

// restoredAfter reports whether a backup was restored after the given time.
func (s *simulation) restoredAfter(then time.Time) bool { return s.restoredAt.After(then) }

// restoredSince reports whether a backup was restored at or after the given time.
func (s *simulation) restoredSince(then time.Time) bool { return !s.restoredAt.Before(then) }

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
	case isContextErr(err):
		outcome = "canceled"
	}
	s.outcomes[method+": "+outcome]++
}

// The outcomes of a release that rewrites its slot for a goroutine in the same client.
const (
	anyRewrite     = "slot rewritten"
	movingRewrite  = "slot rewritten, under another lease"
	batchedRewrite = "slot rewritten, in a batch"
	unackedRewrite = "slot rewritten, without a response"
)

// countRewrite records the outcome if the commit of these events has rewritten l in that way.
func (s *simulation) countRewrite(l *lockState, events []*mvccpb.Event) {
	v := l.current
	sameClient := v.previous != nil && v.previous.claimed() && s.ownerOf(v.previous) == s.ownerOf(v)
	if !isSlot(l.name) || !sameClient || s.queueOf(l).dequeuedFor(v) {
		return
	}

	s.slotWrites = append(s.slotWrites, slotWrite{v.revision, unackedRewrite})
	s.outcomes[anyRewrite]++
	if v.lease != v.previous.lease {
		s.outcomes[movingRewrite]++
	}
	if len(events) > 1 {
		s.outcomes[batchedRewrite]++
	}
}

// The outcomes of an attempt for a free slot that a burst makes beside its agent's own.
const (
	burstAttempt        = "slot acquired in a burst"
	unackedBurstAttempt = "slot acquired in a burst, without a response"
)

// countBurst records the outcome if a burst has written l. Only a burst, or rarely a late request,
// writes two free slots for a client's waits with no time for a response in between.
func (s *simulation) countBurst(l *lockState) {
	isForWait := func(v *version) bool { return v != nil && v.previous == nil && !isTry(v.value) }
	v := l.current
	if !s.bursts || !isForWait(v) {
		return
	}

	for _, other := range s.locks {
		w := other.current
		if other != l && isForWait(w) && w.lease == v.lease && time.Since(w.began) <= maxJitter {
			s.slotWrites = append(s.slotWrites, slotWrite{v.revision, unackedBurstAttempt})
			s.outcomes[burstAttempt]++
			return
		}
	}
}

// A slotWrite is a commit that has a special outcome if its response never reaches the client.
type slotWrite struct {
	revision int64
	unacked  string
}

// countUnacked records the outcomes of the slotWrites. It locks s.mu.
func (s *simulation) countUnacked() {
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, w := range s.slotWrites {
		if !s.acked[w.revision] {
			s.outcomes[w.unacked]++
		}
	}
}

func isContextErr(err error) bool {
	return errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded)
}
