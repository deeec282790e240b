package explore

import (
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// onceSuffix is the suffix of the key that stores a job's last completed tick.
const onceSuffix = "/.once"

// checkJob checks the tick that a user is about to run.
//
// Guarantee: a job doesn't run again for a tick that is complete.
func (u *user) checkJob(tick time.Time) {
	u.mu.Lock()
	defer u.mu.Unlock()

	u.note("%s runs the job for %s", u.name, tick.Format(time.TimeOnly))

	complete := !lastRun(u.keys[lock+onceSuffix]).Before(tick)
	mayHaveChanged := u.wasRestoredLocked() || u.harmed // since the client read the stored tick
	if complete && !mayHaveChanged {
		u.broken("%s ran the job for %s again", u.name, tick.Format(time.TimeOnly))
	}
}

// storesTick reports whether a request stores the job's last completed tick.
func storesTick(request any) bool {
	txn, _ := request.(*pb.TxnRequest)
	return slices.ContainsFunc(txn.GetSuccess(), func(op *pb.RequestOp) bool {
		if nested := op.GetRequestTxn(); nested != nil {
			return storesTick(nested)
		}
		return string(op.GetRequestPut().GetKey()) == lock+onceSuffix
	})
}

// tickStored records that the client has received the response to a request that stores the tick.
func (c *client) tickStored() {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, u := range c.users {
		if u.client == c && u.stores && u.succeeded {
			u.stored = time.Now()
		}
	}
}

// lastRun parses a job's last completed tick from its key.
func lastRun(kv *mvccpb.KeyValue) time.Time {
	last, err := time.Parse(time.RFC3339Nano, string(kv.Value))
	if err != nil {
		panic(err)
	}
	return last
}
