package state

import (
	"context"
	"slices"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A Lifetime has the TTL that etcd has granted for a lease, and what is left of it.
type Lifetime struct{ Granted, Left time.Duration }

// age returns when the client has renewed the lease. Etcd rounds down what is left.
func (l Lifetime) age() time.Duration { return max(0, l.Granted-l.Left-time.Second) }

// Silent reports whether the client is late. It renews the lease in each third of the TTL, unless
// it has died, stands still or is cut off.
func (l Lifetime) Silent() bool { return l.age() > l.Granted/2 }

func (l Lifetime) String() string {
	if l.Silent() {
		return "silent " + show.Duration(l.age())
	}
	return show.Duration(l.age()) + " ago"
}

const (
	leasesWithin = 2 * time.Second // the time for the reads of all leases
	leasesAtOnce = 8
)

// LifetimesOf reads the leases of holders. It leaves out those for which etcd does not answer in
// time.
func LifetimesOf(ctx context.Context, etcd *clientv3.Client, held []Holder) map[int64]Lifetime {
	ctx, cancel := context.WithTimeout(ctx, leasesWithin)
	defer cancel()
	var ids []int64
	for _, h := range held {
		if h.Lease != 0 && !slices.Contains(ids, h.Lease) {
			ids = append(ids, h.Lease)
		}
	}
	found := make([]Lifetime, len(ids))
	syncutil.For(len(ids), leasesAtOnce, func(i int) {
		if resp, err := etcd.TimeToLive(ctx, clientv3.LeaseID(ids[i])); err == nil && resp.TTL >= 0 {
			found[i] = Lifetime{time.Duration(resp.GrantedTTL) * time.Second, time.Duration(resp.TTL) * time.Second}
		}
	})
	all := map[int64]Lifetime{}
	for i, id := range ids {
		if found[i].Granted > 0 {
			all[id] = found[i]
		}
	}
	return all
}
