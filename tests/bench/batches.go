package main

import (
	"fmt"
	"io"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/keys"
)

// batches returns the baseline for group commit: the unmerged transactions of Lock and Unlock for n
// locks, sent in full batches with no bookkeeping. Each of two goroutines acquires half of the
// locks in one request, and releases them in the next. If reads is false, the transactions have no
// else branches.
func batches(name string, etcd clientv3.Config, n int, reads bool) workload {
	cli, lease := connect(etcd)
	b := batcher{kv: pb.NewKVClient(cli.ActiveConnection()), lease: int64(lease), reads: reads}

	const lanes = 2
	prefix := newName()
	var names [lanes][]string
	for i := range n {
		names[i%lanes] = append(names[i%lanes], fmt.Sprint(prefix, "/", i))
	}

	run := repeat(lanes, func(lane int) int64 {
		token := b.commit(names[lane], b.lockTxn)
		b.commit(names[lane], func(name string) *pb.TxnRequest { return b.unlockTxn(name, token) })
		return int64(len(names[lane]))
	})
	return workload{name: name, run: run, clients: []io.Closer{cli}}
}

// A batcher builds and sends the requests of [batches].
type batcher struct {
	kv    pb.KVClient
	lease int64
	reads bool // the transactions have else branches
}

// commit sends one request with a transaction for each name, all of which must succeed.
func (b batcher) commit(names []string, txn func(name string) *pb.TxnRequest) (revision int64) {
	batch := &pb.TxnRequest{Success: make([]*pb.RequestOp, len(names))}
	for i, name := range names {
		batch.Success[i] = keys.Nested(txn(name))
	}

	resp, err := b.kv.Txn(ctx, batch)
	check(err)
	for _, r := range resp.Responses {
		if !r.GetResponseTxn().Succeeded {
			check(errHeld)
		}
	}
	return resp.Header.Revision
}

func (b batcher) lockTxn(name string) *pb.TxnRequest {
	txn := &pb.TxnRequest{
		Compare: []*pb.Compare{keys.Absent(name)},
		Success: []*pb.RequestOp{keys.Put(name, "bench", b.lease)},
	}
	if b.reads {
		txn.Failure = []*pb.RequestOp{keys.Get(name)}
	}
	return txn
}

func (b batcher) unlockTxn(name string, token int64) *pb.TxnRequest {
	txn := &pb.TxnRequest{
		Compare: append(keys.Written(name, token, b.lease), keys.QueueEmpty(name)),
		Success: []*pb.RequestOp{keys.Delete(name)},
	}
	if b.reads {
		txn.Failure = []*pb.RequestOp{keys.Get(name), keys.EntryAfter(name, 0)}
	}
	return txn
}
