package memetcd

import (
	"bytes"
	"cmp"
	"slices"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// selectKeys returns the keys that a read requests, filtered, sorted and truncated to its limit.
func selectKeys(keys *tree, r *pb.RangeRequest, rules rules) (kvs []*mvccpb.KeyValue, more bool) {
	limited := r.Limit > 0
	stopsEarly := limited && r.SortOrder == pb.RangeRequest_NONE && !hasRevisionFilter(r)
	for kv := range keys.in(span{r.Key, r.RangeEnd}) {
		kvs = append(kvs, kv)
		if stopsEarly && int64(len(kvs)) > r.Limit {
			break // etcd also stops one key past the limit, and only then sorts by the target
		}
	}

	kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool {
		return outOfBounds(kv.ModRevision, r.MinModRevision, r.MaxModRevision) ||
			outOfBounds(kv.CreateRevision, r.MinCreateRevision, r.MaxCreateRevision)
	})
	slices.SortStableFunc(kvs, func(a, b *mvccpb.KeyValue) int {
		if r.SortOrder == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		return compareBy(r.SortTarget, a, b)
	})

	more = limited && len(kvs) > int(r.Limit)
	if more {
		kvs = kvs[:r.Limit]
	}

	if r.KeysOnly {
		withoutLease := rules.keysHaveNoLease && r.SortTarget != pb.RangeRequest_VALUE
		for i, kv := range kvs {
			kvs[i] = withoutValue(kv, withoutLease)
		}
	}
	return kvs, more
}

func hasRevisionFilter(r *pb.RangeRequest) bool {
	return r.MinModRevision != 0 || r.MaxModRevision != 0 ||
		r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
}

// outOfBounds reports whether a filter excludes a revision. If highest is 0, there is no upper
// bound.
func outOfBounds(revision, lowest, highest int64) bool {
	if revision < lowest {
		return true
	}
	return highest != 0 && revision > highest
}

func compareBy(target pb.RangeRequest_SortTarget, a, b *mvccpb.KeyValue) int {
	switch target {
	case pb.RangeRequest_VERSION:
		return cmp.Compare(a.Version, b.Version)
	case pb.RangeRequest_CREATE:
		return cmp.Compare(a.CreateRevision, b.CreateRevision)
	case pb.RangeRequest_MOD:
		return cmp.Compare(a.ModRevision, b.ModRevision)
	case pb.RangeRequest_VALUE:
		return bytes.Compare(a.Value, b.Value)
	default:
		return bytes.Compare(a.Key, b.Key)
	}
}

func withoutValue(kv *mvccpb.KeyValue, withoutLease bool) *mvccpb.KeyValue {
	stripped := &mvccpb.KeyValue{
		Key:            kv.Key,
		CreateRevision: kv.CreateRevision,
		ModRevision:    kv.ModRevision,
		Version:        kv.Version,
		Lease:          kv.Lease,
	}
	if withoutLease {
		stripped.Lease = 0
	}
	return stripped
}
