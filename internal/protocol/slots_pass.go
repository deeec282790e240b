package protocol

import (
	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/keys"
)

// passSlot tries once to rewrite a slot for a goroutine in this client, which is waiting only
// because the agent is busy with an earlier one; see [holds.Table.Claim]. tried reports whether
// there was such a goroutine. Unless passed is true, the lock has yet to be released.
func (r *release) passSlot() (tried, passed bool) {
	_, slot, isSlot := keys.SlotOf(r.grant.Name)
	if !isSlot || r.deleteOnly {
		return false, false
	}

	name := keys.QueueOf(r.grant.Name)
	waiter, value := r.client.names.Claim(name, slot)
	if waiter == nil {
		return false, false
	}

	rewritten := r.rewrite(value)
	if !rewritten {
		r.client.names.Unclaim(name, waiter)
		return true, false
	}
	return true, r.grant.GiveClaimed(name, waiter)
}

// rewrite puts the slot with a new value if the queue is empty, and updates r.grant.
//
// It moves the slot to an ordinary lease, because a slot that is put under a lease for queue
// entries would look like a handoff; see handedSlot.
func (r *release) rewrite(value string) (rewritten bool) {
	// The release itself needs no lease, so it doesn't wait for one. A later rewrite can use it.
	noWait := etcd.Limit{Ctx: r.limit.Ctx}
	lease, err := r.client.etcd.Lease(noWait)
	if err != nil {
		return false
	}
	defer lease.Unreserve()

	name := r.grant.Name
	noWaiters := keys.QueueEmpty(keys.QueueOf(name))
	txn := r.withElse(r.ifOurs(noWaiters, keys.Put(name, value, int64(lease.ID))))
	token, res := r.client.etcd.CommitUnder(r.limit, lease, name, txn, nil /* reads */)
	if token == 0 {
		if res.Pending { // the next transaction finds out
			r.maybeApplied = true
			r.maybeMovedTo = lease
		}
		if res.Err == nil { // the else branch has read the queue
			r.noteQueue(res.Value.Responses[1])
		}
		return false
	}

	r.logReleased(token, nil /* error */)
	r.noteRewrite(lease)
	r.grant.Token = token
	r.token = token
	return true
}

// followMove checks whether an unacknowledged rewrite has moved the slot, so that the release
// doesn't mistake it for someone else's. kv is the slot's key, or nil.
func (r *release) followMove(kv *mvccpb.KeyValue) {
	lease := r.maybeMovedTo
	if lease != nil && lease != r.grant.Lease && kv.GetLease() == int64(lease.ID) {
		r.noteRewrite(lease)
	}
}

// noteRewrite records that a rewrite has put the slot under this lease.
func (r *release) noteRewrite(lease *etcd.Lease) {
	r.grant.UseLease(lease.Reserve())
	r.grant.Lease = lease
	r.rewritten = true
}
