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

// maxHandoffTries is how many times a release tries to hand the lock to the first waiter. If the queue
// keeps changing, the release deletes the key instead, and the first waiter acquires the lock with
// its own transaction.
const maxHandoffTries = 3

// A release is the state of one attempt to give up a lock in etcd. In order of preference, it:
//
//   - hands the lock to the first client in the queue,
//   - rewrites the key for a goroutine that is waiting in this client, or
//   - deletes the key.
//
// Every transaction is conditional on the key still being as this client wrote it.
type release struct {
	client *Client
	limit  etcd.Limit
	grant  holds.Grant

	localWaiter holds.Want         // the first goroutine waiting in this client; zero if there is none
	first       *mvccpb.KeyValue   // the first queue entry, as far as is known; nil if the queue seems empty
	behind      []*mvccpb.KeyValue // the entries behind r.first; only for a slot

	token        int64 // the key's ModRevision when this client last wrote it
	deleteOnly   bool  // delete the key even if there are waiters
	tries        int   // transactions that failed because the queue had changed
	maybeApplied bool  // an unacknowledged attempt may have been applied
	loss         error // why the lock turned out not to be held; nil if it was
}

// guessQueue sets r.first from what the watches of the queue entry e have reported. e may be nil.
//
// If the watches can't tell, guessQueue assumes that the queue is empty, unless the client had to
// wait for this lock. In that case other clients are probably waiting too, so it reads the queue. A
// read costs etcd less than a failed transaction.
func (r *release) guessQueue(e *queue.Entry) {
	switch first, likely := e.Successor(); {
	case likely:
		r.first = first
	case e != nil || r.grant.Lease.Apart:
		read := readQueue(r.grant.Name)
		read.GetRequestRange().Serializable = true
		if res := r.client.etcd.CommitAlone(r.limit, &pb.TxnRequest{Success: []*pb.RequestOp{read}}); res.Err == nil {
			r.noteQueue(res.Value.Responses[0])
		}
	}
}

// readQueue returns an operation that reads the waiters that a lock could be handed to.
func readQueue(lock string) *pb.RequestOp {
	name := keys.QueueOf(lock)
	read := keys.EntryAfter(name, 0)
	if name != lock {
		read.GetRequestRange().Limit = maxSuccessors
	}
	return read
}

// noteQueue records the response to readQueue.
func (r *release) noteQueue(resp *pb.ResponseOp) {
	r.first, r.behind = nil, nil
	if kvs := resp.GetResponseRange().GetKvs(); len(kvs) > 0 {
		r.first, r.behind = kvs[0], kvs[1:]
	}
}

// send commits transactions until the lock is released. If the lock passed to the local waiter,
// send returns that waiter's fencing token.
func (r *release) send() (newToken int64, err error) {
	for {
		r.removeAbandoned()
		res := r.commit()
		r.maybeApplied = r.maybeApplied || res.Pending
		switch {
		case res.Err != nil && (r.deleteOnly || etcd.Classify(res.Err).Transient):
			r.grant.Lease.NoteLeftover(r.grant.Name)
			return 0, res.Err
		case res.Err != nil:
			// The user may lack permission for the queue, a value may be too large, or etcd may be
			// out of space. A plain delete avoids all of these, and waiters notice it too.
			r.deleteOnly = true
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

// commit sends the transaction that suits what is known about the queue.
func (r *release) commit() etcd.Result {
	switch {
	case r.deleteOnly:
		return r.client.etcd.CommitOrRead(r.limit, r.deletion(), r.elseBranch())
	case isSlot(r.grant.Name):
		return r.commitSlot()
	case r.first == nil:
		return r.client.etcd.CommitOrRead(r.limit, r.passOrDelete(), r.elseBranch())
	}
	return r.client.etcd.Commit(r.limit, r.withElse(r.handoff(r.first, string(r.first.Value))))
}

// passesLocally reports whether the next transaction gives the lock to the local waiter.
func (r *release) passesLocally() bool {
	return !r.deleteOnly && r.first == nil && r.localWaiter.Value != ""
}

// removeAbandoned deletes the first queue entry if it is abandoned.
func (r *release) removeAbandoned() {
	if first := r.first; !r.deleteOnly && first != nil && r.client.abandoned(r.grant.Lease, keys.QueueOf(r.grant.Name), first) {
		r.first, r.behind = nil, nil
		r.client.etcd.Commit(r.limit, keys.Deletion(first))
	}
}

// abandoned reports whether a queue entry belongs to no waiter. Such an entry was either created by
// an external writer or is one of this client's leftovers. name is the name of the queue, and l is
// the lease that this client is using for the lock.
func (c *Client) abandoned(l *etcd.Lease, name string, entry *mvccpb.KeyValue) bool {
	return !keys.IsEntry(name, entry) || c.etcd.Owns(l, entry.Lease) && !c.names.Status(name).Awaits(entry.Lease, math.MaxInt64)
}

// isQueuedWith reports whether this client is in the named queue with the given lease ID, or is
// joining it.
func (c *Client) isQueuedWith(name string, lease int64) bool {
	return c.names.Status(name).Awaits(lease, math.MaxInt64)
}

// mayBeHandoff reports whether kv, the key of the named lock, may have been handed off to this
// client's current queue entry.
func (c *Client) mayBeHandoff(name string, kv *mvccpb.KeyValue) bool {
	status := c.names.Status(keys.QueueOf(name))
	return status.Awaits(kv.Lease, kv.ModRevision)
}

// ifOurs returns a transaction that applies ops if the key is still as this client wrote it. The
// first argument is an additional comparison that must hold, or nil. The transaction has no else
// branch yet; [release.elseBranch] builds that.
func (r *release) ifOurs(also *pb.Compare, ops ...*pb.RequestOp) *pb.TxnRequest {
	t := &pb.TxnRequest{Compare: keys.Written(r.grant.Name, r.token, int64(r.grant.Lease.ID)), Success: ops}
	if also != nil {
		t.Compare = append(t.Compare, also)
	}
	return t
}

// elseBranch returns a function that builds the else branch of the next transaction, which reads the key
// and the queue.
func (r *release) elseBranch() func() []*pb.RequestOp {
	name, deletes := r.grant.Name, r.deleteOnly
	return func() []*pb.RequestOp {
		if deletes { // the user may lack permission for the queue
			return []*pb.RequestOp{keys.Get(name)}
		}
		return []*pb.RequestOp{keys.Get(name), readQueue(name)}
	}
}

// withElse adds the else branch to t.
func (r *release) withElse(t *pb.TxnRequest) *pb.TxnRequest {
	t.Failure = r.elseBranch()()
	return t
}

// deletion returns a transaction that deletes the key even if there are waiters.
func (r *release) deletion() *pb.TxnRequest { return r.ifOurs(nil, keys.Delete(r.grant.Name)) }

// passOrDelete returns the transaction for an empty queue. It gives the lock to the local waiter,
// or deletes the key if there is none.
func (r *release) passOrDelete() *pb.TxnRequest {
	op := keys.Delete(r.grant.Name)
	if r.localWaiter.Value != "" {
		op = keys.Put(r.grant.Name, r.localWaiter.Value, int64(r.grant.Lease.ID))
	}
	return r.ifOurs(keys.QueueEmpty(keys.QueueOf(r.grant.Name)), op)
}

// handoff returns a transaction that deletes a waiter's queue entry and puts the lock, with this
// value, under the waiter's lease.
func (r *release) handoff(entry *mvccpb.KeyValue, value string) *pb.TxnRequest {
	return r.ifOurs(keys.Unchanged(string(entry.Key), entry.ModRevision), keys.Handoff(r.grant.Name, value, entry)...)
}

// reconsider works out why a transaction's comparison failed, and reports whether to try again. kv
// is the lock's key as that transaction found it, or nil.
func (r *release) reconsider(kv *mvccpb.KeyValue) (again bool) {
	l := r.grant.Lease
	ours := kv != nil && kv.Lease == int64(l.ID)
	switch {
	case ours && kv.ModRevision == r.token: // the queue has changed
		r.tries++
		r.deleteOnly = r.deleteOnly || r.tries >= maxHandoffTries
		return true
	case r.maybeApplied && (ours || l.Alive()):
		// An earlier attempt released the lock or passed it to the local waiter.
	case r.client.open.Err() != nil: // Close may have revoked the lease
		r.loss = holds.ErrClosed
	default: // an external writer changed the key
		r.loss = holds.ErrLost
	}
	if !ours || r.client.names.Status(keys.QueueOf(r.grant.Name)).Awaits(kv.Lease, kv.ModRevision) {
		// The key is gone, belongs to another lease, or was handed off to this client's own queue
		// entry. There is nothing left to release.
		return false
	}
	r.token = kv.ModRevision // the key is still on this lease, so release it, whoever wrote it
	return true
}
