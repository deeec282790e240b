package protocol

import (
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"

	"github.com/PumpkinSeed/locker/internal/etcd"
	"github.com/PumpkinSeed/locker/internal/holds"
	"github.com/PumpkinSeed/locker/internal/queue"
)

// oneLock is the [goal] for a plain lock.
type oneLock struct {
	*Client
	name string
}

// tryFree sends a transaction only if there is no sign that other clients use the lock. One such
// sign is e, the queue entry from the client's previous wait, which is nil if there is none.
func (l oneLock) tryFree(limit etcd.Limit, r holds.Reservation, want holds.Want, e *queue.Entry) result {
	if e != nil || l.names.Status(l.name).Obstacle.Taken {
		// The lock is probably contended. If it is free after all, the transaction that joins the
		// queue acquires it.
		return result{outcome: blocked}
	}

	res := l.acquire(limit, r, want.Value, true /* fair */)
	res.obstacle.Taken = true // someone holds the lock, or a waiter is about to get it
	return res
}

// newEntry asks for a lease that is grouped by this lock's name, because in a handoff another
// client puts the lock's key under that lease; see [etcd.Client.LeaseFor].
func (l oneLock) newEntry(limit etcd.Limit, want holds.Want) (*etcd.Lease, string, error) {
	lease, err := l.etcd.LeaseFor(limit, l.name, false /* apart */)
	return lease, want.Value, err
}

func (l oneLock) locks() queue.Mirror { return queue.NewMirror(l.name, false /* prefix */) }

// entered does nothing, because [queue.Entry.Step] notices an earlier handoff by itself.
func (l oneLock) entered(*queue.Entry) {}

func (l oneLock) pick(e *queue.Entry, _ holds.Want) (lock *mvccpb.KeyValue, fits bool) {
	return e.Locks.Get(l.name), true
}

func (l oneLock) execute(
	e *queue.Entry, r holds.Reservation, step queue.Step, lock *mvccpb.KeyValue, want holds.Want,
) (result, time.Duration) {
	token, pause, err := e.Execute(l.open, step, lock, want)
	return resultOf(holds.Grant{Reservation: r, Lease: e.Lease}, token, err), pause
}
