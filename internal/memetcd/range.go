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
	filtered := r.MinModRevision != 0 || r.MaxModRevision != 0 || r.MinCreateRevision != 0 || r.MaxCreateRevision != 0
	for kv := range keys.in(span{r.Key, r.RangeEnd}) {
		kvs = append(kvs, kv)
		if r.SortOrder == pb.RangeRequest_NONE && r.Limit > 0 && !filtered && int64(len(kvs)) > r.Limit {
			break // etcd also stops one key past the limit, and only then sorts by the target
		}
	}
	kvs = slices.DeleteFunc(kvs, func(kv *mvccpb.KeyValue) bool {
		return kv.ModRevision < r.MinModRevision || r.MaxModRevision != 0 && kv.ModRevision > r.MaxModRevision ||
			kv.CreateRevision < r.MinCreateRevision || r.MaxCreateRevision != 0 && kv.CreateRevision > r.MaxCreateRevision
	})
	slices.SortStableFunc(kvs, func(a, b *mvccpb.KeyValue) int {
		if r.SortOrder == pb.RangeRequest_DESCEND {
			a, b = b, a
		}
		return compareBy(r.SortTarget, a, b)
	})
	if more = r.Limit > 0 && len(kvs) > int(r.Limit); more {
		kvs = kvs[:r.Limit]
	}
	if r.KeysOnly {
		for i, kv := range kvs {
			kvs[i] = withoutValue(kv, rules.keysHaveNoLease && r.SortTarget != pb.RangeRequest_VALUE)
		}
	}
	return kvs, more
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
	only := &mvccpb.KeyValue{Key: kv.Key, CreateRevision: kv.CreateRevision, ModRevision: kv.ModRevision, Version: kv.Version, Lease: kv.Lease}
	if withoutLease {
		only.Lease = 0
	}
	return only
}
