package keys

import (
	"cmp"
	"slices"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A Replica is one of the clients that divide a set of partitions among themselves. See the package
// documentation.
type Replica struct {
	Joined int64 // ModRevision of the replica's key
	Knows  int   // partition count that the replica was configured with
}

// ReplicaOf parses the key of a replica. ok is false if kv does not belong to a replica that shares
// the partitions of name.
func ReplicaOf(name string, kv *mvccpb.KeyValue) (r Replica, ok bool) {
	of, _, isSlot := SlotOf(string(kv.Key))
	_, knows, _, isValue := ParseWaiter(SlotQueue(of), string(kv.Value))
	return Replica{kv.ModRevision, knows}, isSlot && of == Replicas(name) && isValue && kv.Lease != 0
}

// A Share is one replica's portion of the partitions.
//
// Replicas are divided into groups, each of which covers a contiguous range of partitions. There is
// only one group unless the replicas disagree on the partition count.
type Share struct {
	Size   int // number of partitions that the replica works on
	From   int // lowest partition in the group's range
	Common int // every replica in the group knows of the partitions below Common
	Rank   int // number of replicas in the group that come before this one
}

// ShareOf returns the share of the replica that joined at the given revision, or the zero Share if
// there is no such replica.
func ShareOf(replicas []Replica, joined int64) Share {
	// Sort by partition count, highest first, and break ties by the order of joining.
	replicas = slices.SortedFunc(slices.Values(replicas), func(a, b Replica) int {
		return cmp.Or(cmp.Compare(b.Knows, a.Knows), cmp.Compare(a.Joined, b.Joined))
	})
	for len(replicas) > 0 {
		// Only the first i+1 replicas know of the partitions in [next, end). The group is the first
		// i+1 replicas for the smallest i that maximizes those partitions per replica. Its members
		// are at least as busy as the average replica, so they leave the lower partitions to the
		// rest.
		end, group, from := replicas[0].Knows, 0, 0
		for i := range replicas {
			next := 0
			if i+1 < len(replicas) {
				next = replicas[i+1].Knows
			}
			if group == 0 || float64(end-next)/float64(i+1) > float64(end-from)/float64(group) {
				group, from = i+1, next
			}
		}
		rank := slices.IndexFunc(replicas[:group], func(r Replica) bool { return r.Joined == joined })
		if rank >= 0 {
			return Share{(end - from - rank + group - 1) / group, from, replicas[group-1].Knows, rank}
		}
		replicas = replicas[group:]
	}
	return Share{}
}
