package protocol

import (
	"errors"
	"math"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/internal/queue"
)

// maxTries is how often a release tries to hand a lock over to the first client in the queue. If
// that changes faster than transactions arrive, the release deletes the key, and the first client
// acquires the lock by a transaction of its own.
const maxTries = 3

// A release changes the key of a lock so that this client does not hold the lock any more. It hands
// the lock over to the first client in the queue. If the queue is empty, it puts the key again for
// a goroutine of this client, or deletes it. All this depends on one comparison: the key must be as
// this client wrote it.
type release struct {
	client *Client
	limit  etcd.Limit
	grant  holds.Grant

	localWaiter holds.Want         // what the first goroutine of this client wants that waits for the lock; zero if there is none
	first       *mvccpb.KeyValue   // the first entry in the queue, as far as is known; nil if the queue seems to be empty
	behind      []*mvccpb.KeyValue // the entries behind it, for a slot: see slots_release.go

	token    int64 // ModRevision of the key as this client wrote it last
	deletes  bool  // delete the key, even if clients wait
	tries    int   // transactions that failed because the queue had changed
	repeated bool  // what is found in etcd may be the effect of an earlier attempt
	loss     error // why the client did not hold the lock any more; nil if it did
}

// guessQueue sets the first entry to what the watches of this client have reported. If they have
// not, but the client has waited for the lock, other clients probably wait, too. Then guessQueue
// reads the queue, because a read costs etcd less than a commit in vain.
func (r *release) guessQueue(e *queue.Entry) {
	switch first, likely := e.Successor(); {
	case likely:
		r.first = first
	case e != nil || r.grant.Lease.Apart:
		read := r.readQueue()
		read.GetRequestRange().Serializable = true
		if res := r.client.etcd.CommitAlone(r.limit, &pb.TxnRequest{Success: []*pb.RequestOp{read}}); res.Err == nil {
			r.noteQueue(res.Value.Responses[0])
		}
	}
}

func (r *release) readQueue() *pb.RequestOp {
	read := keys.EntryAfter(keys.QueueOf(r.grant.Name), 0)
	if r.ofSlot() {
		read.GetRequestRange().Limit = maxSuccessors
	}
	return read
}

// noteQueue stores the answer to readQueue.
func (r *release) noteQueue(resp *pb.ResponseOp) {
	r.first, r.behind = nil, nil
	if kvs := resp.GetResponseRange().GetKvs(); len(kvs) > 0 {
		r.first, r.behind = kvs[0], kvs[1:]
	}
}

// send sends transactions until the lock is released. If the heir has inherited it, send returns
// the new token.
func (r *release) send() (newToken int64, err error) {
	for {
		r.removeAbandoned()
		res := r.commit()
		r.repeated = r.repeated || res.Pending
		switch {
		case res.Err != nil && (r.deletes || etcd.Classify(res.Err).Transient):
			r.grant.Lease.NoteLeftover(r.grant.Name)
			return 0, res.Err
		case res.Err != nil:
			// The user may have no right to the queue, a value may be too large, or etcd has no
			// space for a put. A plain deletion avoids all these. Waiting clients notice it as
			// well.
			r.deletes = true
			if r.first == nil && errors.Is(res.Err, rpctypes.ErrPermissionDenied) {
				r.client.jobs.denyQueue(r.grant.Name)
			}
		case res.Value.Succeeded && r.passesLocally():
			return res.Value.Header.Revision, r.loss
		case res.Value.Succeeded:
			return 0, r.loss
		case !r.reconsider(keys.At(res.Value, 0)):
			return 0, r.loss
		case len(res.Value.Responses) > 1:
			r.noteQueue(res.Value.Responses[1])
		}
	}
}

// commit sends one transaction.
func (r *release) commit() etcd.Result {
	switch {
	case r.deletes:
		return r.client.etcd.Commit(r.limit, r.deletion())
	case r.ofSlot():
		return r.commitSlot()
	case r.first == nil:
		return r.client.etcd.Commit(r.limit, r.passOrDelete())
	}
	return r.client.etcd.Commit(r.limit, r.handoff(r.first, string(r.first.Value)))
}

// inherits reports whether the next transaction leaves the lock to the heir.
func (r *release) passesLocally() bool {
	return !r.deletes && r.first == nil && r.localWaiter.Value != ""
}

// removeAbandoned deletes the first entry in the queue if no client waits with it.
func (r *release) removeAbandoned() {
	if first := r.first; !r.deletes && first != nil && r.client.abandoned(r.grant.Lease, keys.QueueOf(r.grant.Name), first) {
		r.first, r.behind = nil, nil
		r.client.etcd.Commit(r.limit, keys.Deletion(first))
	}
}

// abandoned reports whether no client waits with an entry of a queue: an outsider has put the key,
// or a late request of this client has. l is the lease of a lock that this client has or wants.
func (c *Client) abandoned(l *etcd.Lease, name string, entry *mvccpb.KeyValue) bool {
	return !keys.IsEntry(name, entry) || c.etcd.Owns(l, entry.Lease) && !c.names.Status(name).Awaits(entry.Lease, math.MaxInt64)
}

// ifOurs returns the transaction that carries out ops if the key is as this client wrote it, and if
// a comparison is true, which may be nil. Otherwise it reads the key and the queue.
func (r *release) ifOurs(also *pb.Compare, ops ...*pb.RequestOp) *pb.TxnRequest {
	t := &pb.TxnRequest{
		Compare: keys.Written(r.grant.Name, r.token, int64(r.grant.Lease.ID)),
		Success: ops, Failure: []*pb.RequestOp{keys.Get(r.grant.Name)},
	}
	if also != nil {
		t.Compare = append(t.Compare, also)
	}
	if !r.deletes { // the user may have no right to read the queue
		t.Failure = append(t.Failure, r.readQueue())
	}
	return t
}

// deletion returns the transaction that deletes the key, even if clients wait.
func (r *release) deletion() *pb.TxnRequest { return r.ifOurs(nil, keys.Delete(r.grant.Name)) }

// inheritance returns the transaction that leaves the lock to the heir, or deletes the key if there
// is none. The queue must be empty.
func (r *release) passOrDelete() *pb.TxnRequest {
	op := keys.Delete(r.grant.Name)
	if r.localWaiter.Value != "" {
		op = keys.Put(r.grant.Name, r.localWaiter.Value, int64(r.grant.Lease.ID))
	}
	return r.ifOurs(keys.QueueEmpty(keys.QueueOf(r.grant.Name)), op)
}

// handOver returns the transaction that hands the lock over to a client in the queue. It deletes
// the client's entry, and puts the key with this value under its lease.
func (r *release) handoff(entry *mvccpb.KeyValue, value string) *pb.TxnRequest {
	return r.ifOurs(keys.Unchanged(string(entry.Key), entry.ModRevision), keys.Handoff(r.grant.Name, value, entry)...)
}

// reconsider compares the key that a transaction has read with the one that this client wrote. It
// returns whether to try again.
func (r *release) reconsider(kv *mvccpb.KeyValue) (again bool) {
	l := r.grant.Lease
	ours := kv != nil && kv.Lease == int64(l.ID)
	switch {
	case ours && kv.ModRevision == r.token: // other clients have entered or left the queue
		r.tries++
		r.deletes = r.deletes || r.tries >= maxTries
		return true
	case r.repeated && (ours || l.Alive()): // an earlier attempt has released the lock, or put the key for the heir
	case r.client.open.Err() != nil: // Close may have revoked the lease
		r.loss = holds.ErrClosed
	default: // an outsider has changed the key
		r.loss = holds.ErrLost
	}
	if !ours || r.client.names.Status(keys.QueueOf(r.grant.Name)).Awaits(kv.Lease, kv.ModRevision) { // the lock was handed over, perhaps to this client
		return false
	}
	r.token = kv.ModRevision // the key must not stay, whichever request has put it
	return true
}
