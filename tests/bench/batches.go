package main

import (
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// batches returns the baseline for group commit: the unmerged transactions of Lock and Unlock for n
// locks, sent in full batches with no bookkeeping. Each of two goroutines acquires half of the
// locks in one request, and releases them in the next. If reads is false, the transactions have no
// else branches.
func batches(name string, etcd clientv3.Config, n int, reads bool) workload {
	const lanes = 2
	cli, lease := connect(etcd)
	kv, prefix := pb.NewKVClient(cli.ActiveConnection()), newName()
	var names [lanes][]string
	for i := range n {
		names[i%lanes] = append(names[i%lanes], fmt.Sprint(prefix, "/", i))
	}
	commit := func(names []string, txn func(name string) *pb.TxnRequest) (revision int64) {
		batch := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(names))}
		for i, name := range names {
			batch.Success[i] = keys.Nested(txn(name))
		}
		resp, err := kv.Txn(ctx, batch)
		check(err)
		for _, r := range resp.Responses {
			if !r.GetResponseTxn().Succeeded {
				check(errHeld)
			}
		}
		return resp.Header.Revision
	}
	return workload{name, repeat(lanes, func(lane int) int64 {
		token := commit(names[lane], func(name string) *pb.TxnRequest {
			t := &pb.TxnRequest{Compare: []*pb.Compare{keys.Absent(name)}, Success: []*pb.RequestOp{keys.Put(name, "bench", int64(lease))}}
			if reads {
				t.Failure = []*pb.RequestOp{keys.Get(name)}
			}
			return t
		})
		commit(names[lane], func(name string) *pb.TxnRequest {
			t := &pb.TxnRequest{Compare: append(keys.Written(name, token, int64(lease)), keys.QueueEmpty(name)), Success: []*pb.RequestOp{keys.Delete(name)}}
			if reads {
				t.Failure = []*pb.RequestOp{keys.Get(name), keys.EntryAfter(name, 0)}
			}
			return t
		})
		return int64(len(names[lane]))
	})}
}
