package simnet

import (
	"fmt"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

const (
	// rareOdds replaces Faults.Duplicated for grants and merged transactions. They are rare, so
	// every second one becomes a duplicate.
	rareOdds = 2

	// A duplicate waits for up to 1<<n commits, for a random n below commitScales. That favors the
	// next few commits.
	commitScales = 7

	// maxRenewalDelay limits [Link.renewalDelay].
	maxRenewalDelay = 2 * time.Second
)

// A duplicate is a write whose connection breaks, so that the client retries it. etcd applies it
// later, at the moment when it can do the most harm:
//
//   - A lease grant is applied just after its lease has expired or been revoked.
//   - A transaction is applied just after one of the next commits that touch its lock.
//   - A revocation is applied just after one of the next commits.
//
// If that moment doesn't come, etcd applies the write just before the faults end.
type duplicate struct {
	what    string
	lease   int64  // nonzero for a grant
	subject string // the prefix of the keys whose commits count
	commits int    // how many more commits to wait for; guarded by duplicates.mu

	due chan struct{} // closed at the worst moment
	end time.Time     // when the faults end
}

// duplicates holds the duplicates that aren't due yet. It has its own mutex, because the cluster
// reports commits while other goroutines may hold Network.mu and be waiting for the cluster.
type duplicates struct {
	mu      sync.Mutex // guards waiting
	waiting []*duplicate
}

// duplicate decides whether a request that is sent now becomes a duplicate, and returns nil if not.
func (l *Link) duplicate(name string, request any) *duplicate {
	n := l.net
	odds, end := n.duplicating()
	if odds == 0 {
		return nil
	}

	r := n.Rand("duplicate", l.client, time.Since(n.start), name)
	maxCommits := 1 << r.IntN(commitScales)
	d := &duplicate{
		what:    name,
		commits: 1 + r.IntN(maxCommits),
		due:     make(chan struct{}),
		end:     end,
	}

	switch request := request.(type) {
	case *pb.LeaseGrantRequest:
		d.lease = request.ID
		odds = rareOdds

	case *pb.LeaseRevokeRequest:
		// The subject stays empty, so every commit counts.

	case *pb.TxnRequest:
		if !writes(request) {
			return nil
		}
		d.what = "Txn"
		d.subject = subject(request)
		if IsMerged(request) {
			d.what = "merged Txn"
			odds = rareOdds
		}

	default:
		return nil
	}

	if r.IntN(odds) > 0 {
		return nil
	}
	n.duplicates.add(d)
	return d
}

// duplicating returns the current value of Faults.Duplicated, and when the faults end.
func (n *Network) duplicating() (odds int, end time.Time) {
	n.mu.Lock()
	defer n.mu.Unlock()

	if !time.Now().Before(n.faultsEnd) {
		return 0, n.faultsEnd
	}
	return n.faults.Duplicated, n.faultsEnd
}

// await blocks until etcd should apply d, and describes it.
func (d *duplicate) await() string {
	select {
	case <-d.due:
		return fmt.Sprint(d.what, ", at the worst moment")
	case <-time.After(time.Until(d.end) - time.Millisecond):
		return fmt.Sprint(d.what, ", as the faults end")
	}
}

// concerns reports whether an event changes one of the keys whose commits d counts.
func (d *duplicate) concerns(e *mvccpb.Event) bool {
	return strings.HasPrefix(string(e.Kv.Key), d.subject)
}

// Committed must be called for each of the cluster's commits if Faults.Duplicated is set.
func (n *Network) Committed(events []*mvccpb.Event) {
	n.duplicates.release(func(d *duplicate) bool {
		isGrant := d.lease != 0
		if !isGrant && slices.ContainsFunc(events, d.concerns) {
			d.commits--
		}
		return d.commits == 0
	})
}

// LeaseEnded must be called for each lease that expires or is revoked if Faults.Duplicated is set.
func (n *Network) LeaseEnded(id int64) {
	n.duplicates.release(func(d *duplicate) bool { return d.lease == id })
}

func (ds *duplicates) add(d *duplicate) {
	ds.mu.Lock()
	defer ds.mu.Unlock()
	ds.waiting = append(ds.waiting, d)
}

// release lets etcd apply the duplicates that are due.
func (ds *duplicates) release(isDue func(*duplicate) bool) {
	ds.mu.Lock()
	defer ds.mu.Unlock()

	ds.waiting = slices.DeleteFunc(ds.waiting, func(d *duplicate) bool {
		due := isDue(d)
		if due {
			close(d.due)
		}
		return due
	})
}

// renewalDelay returns an extra delay for a message that renews a lease on demand, so that the
// lease has time to expire and be recreated by a duplicate of its grant. Such leases have even IDs.
func (l *Link) renewalDelay(message any) time.Duration {
	keepalive, _ := message.(*pb.LeaseKeepAliveRequest)
	if keepalive == nil || keepalive.ID%2 != 0 {
		return 0
	}
	odds, end := l.net.duplicating()
	if odds == 0 {
		return 0
	}

	r := l.net.Rand("renewal", l.client, time.Since(l.net.start))
	delay := r.N(maxRenewalDelay)
	return min(delay, time.Until(end))
}

// writes reports whether any branch of a transaction changes a key.
func writes(t *pb.TxnRequest) bool {
	return slices.ContainsFunc(slices.Concat(t.Success, t.Failure), func(op *pb.RequestOp) bool {
		if nested := op.GetRequestTxn(); nested != nil {
			return writes(nested)
		}
		return op.GetRequestRange() == nil
	})
}

// IsMerged reports whether a group commit has merged several callers' transactions into one. Such a
// nested transaction has several writes and no else branch. So does the one in which a waiter
// acquires a free lock, but that deletes a queue entry.
func IsMerged(group *pb.TxnRequest) bool {
	deletesEntry := func(op *pb.RequestOp) bool {
		return strings.Contains(string(op.GetRequestDeleteRange().GetKey()), "/.waiting/")
	}

	return slices.ContainsFunc(group.Success, func(op *pb.RequestOp) bool {
		t := op.GetRequestTxn()
		if len(t.GetCompare()) == 0 {
			return false // not a transaction, or an unconditional one
		}
		return len(t.Success) > 1 && len(t.Failure) == 0 && !slices.ContainsFunc(t.Success, deletesEntry)
	})
}
