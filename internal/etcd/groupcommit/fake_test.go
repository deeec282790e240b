package groupcommit

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// work is how long the fake etcd takes to commit a transaction. That is not overdue.
const work = 10 * time.Millisecond

// A fakeKV records transactions and applies them to an in-memory etcd.
type fakeKV struct {
	pb.KVClient
	member *memetcd.Member

	// reject, if set, can fail the nth transaction (counting from 1), which puts the given keys. It
	// may block until ctx is done.
	reject func(ctx context.Context, n int, keys []string) error

	dropResponse int // the number of the transaction whose response is dropped

	mu     sync.Mutex // guards the fields below
	sent   [][]string // the keys that each transaction puts
	merged []string   // the keys that were put by a nested transaction without an else branch
}

func (e *fakeKV) Txn(ctx context.Context, req *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	keys := putKeys(req)
	n := e.record(req, keys)

	select {
	case <-time.After(work):
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	if e.reject != nil {
		if err := e.reject(ctx, n, keys); err != nil {
			return nil, err
		}
	}

	resp, err := e.member.Txn(ctx, req)
	if n == e.dropResponse {
		return nil, rpctypes.ErrGRPCTimeout
	}
	return resp, err
}

// record notes a transaction that puts the given keys, and returns its number.
func (e *fakeKV) record(req *pb.TxnRequest, keys []string) int {
	e.mu.Lock()
	defer e.mu.Unlock()

	e.sent = append(e.sent, keys)
	for _, op := range req.Success {
		if nested := op.GetRequestTxn(); nested != nil && nested.Failure == nil {
			e.merged = append(e.merged, putKeys(nested)...)
		}
	}
	return len(e.sent)
}

// Range responds to a probe.
func (e *fakeKV) Range(ctx context.Context, r *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	return e.member.Range(ctx, r)
}

// putKeys returns the keys that a transaction and its nested ones put if they succeed.
func putKeys(req *pb.TxnRequest) (keys []string) {
	for _, op := range req.Success {
		if nested := op.GetRequestTxn(); nested != nil {
			keys = append(keys, putKeys(nested)...)
		} else {
			keys = append(keys, string(op.GetRequestPut().GetKey()))
		}
	}
	return keys
}

func (e *fakeKV) exists(t *testing.T, key string) bool {
	resp, err := e.member.Range(t.Context(), &pb.RangeRequest{Key: []byte(key)})
	require.NoError(t, err)
	return len(resp.Kvs) > 0
}

// An outcome is the result of a Commit call and how long the call took.
type outcome struct {
	Result
	took time.Duration
}

// A committer runs concurrent Commit calls, each for a different key.
type committer struct {
	*Committer
	etcd    *fakeKV
	callers sync.WaitGroup
	lazy    bool // calls pass their else branches as Reads

	mu       sync.Mutex // guards outcomes
	outcomes map[string]outcome
}

// newConn returns a connection that has already measured the given latency, of which network is the
// network's share.
func newConn(t *testing.T, etcd *fakeKV, latency, network time.Duration) *request.Conn {
	conn := etcdtest.FakeConn(t, false /* logsIn */, func(uint64) member.Connection {
		return member.Connection{KV: etcd}
	})
	etcdtest.TeachLatency(conn, latency, network)
	return conn
}

// newCommitter returns a committer whose lanes are all busy for the duration of work, so that the
// next operations are queued.
func newCommitter(t *testing.T, etcd *fakeKV) *committer {
	ctx, cancel := context.WithCancel(t.Context())
	etcd.member = memetcd.New(memetcd.Config{}).Members()[0]
	conn := newConn(t, etcd, work, time.Nanosecond)

	c := &committer{Committer: New(ctx, conn), etcd: etcd, outcomes: map[string]outcome{}}
	t.Cleanup(func() {
		cancel()
		c.Wait()
		require.Zero(t, c.busyLanes)
		require.Empty(t, c.waiting)
	})

	c.occupy()
	return c
}

// occupy starts an operation in each lane.
func (c *committer) occupy() {
	for i := range MinLanes {
		c.call(etcdtest.Within(time.Second), fmt.Sprint("lane", i), "v")
	}
}

// call starts a Commit that puts a key if it is absent. It returns once the operation is in flight
// or queued.
func (c *committer) call(limit retry.Limit, key, value string) {
	txn := putIfAbsent(key, value)
	var reads Reads
	if c.lazy {
		reads = takeReads(txn)
	}

	c.callers.Go(func() {
		start := time.Now()
		result := c.Commit(limit, txn, reads)

		c.mu.Lock()
		defer c.mu.Unlock()
		c.outcomes[key] = outcome{Result: result, took: time.Since(start)}
	})
	synctest.Wait()
}

// nthKey returns the key of the nth call of callMany, counting from 0.
func nthKey(n int) string { return fmt.Sprintf("key%03d", n) }

// callMany starts n calls and returns their keys in order.
func (c *committer) callMany(n int) (keys []string) {
	for i := range n {
		keys = append(keys, nthKey(i))
		c.call(etcdtest.Within(5*time.Second), keys[i], "v")
	}
	return keys
}

// requirePut checks that the keys exist in etcd and that their Commit calls reported success.
func (c *committer) requirePut(t *testing.T, keys ...string) {
	t.Helper()
	for _, key := range keys {
		require.NoError(t, c.outcomes[key].Err, key)
		require.True(t, c.outcomes[key].Value.Succeeded, key)
		require.True(t, c.etcd.exists(t, key), key)
	}
}

// hold makes the comparison for the nth key of callMany fail.
func (c *committer) hold(t *testing.T, n int) (key string) {
	key = nthKey(n)
	_, err := c.etcd.member.Txn(t.Context(), putIfAbsent(key, "of another client"))
	require.NoError(t, err)
	return key
}

// requireHeld checks that the Commit call for the key found the value that hold put.
func (c *committer) requireHeld(t *testing.T, key string) {
	t.Helper()
	o := c.outcomes[key]
	require.NoError(t, o.Err)
	require.False(t, o.Value.Succeeded)
	require.Equal(t, "of another client", string(o.Value.Responses[0].GetResponseRange().Kvs[0].Value))
}

// putIfAbsent returns a transaction that puts the key if it is absent, and otherwise reads it.
func putIfAbsent(key, value string) *pb.TxnRequest {
	absent := &pb.Compare{Key: []byte(key), Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{}}
	put := &pb.PutRequest{Key: []byte(key), Value: []byte(value)}
	read := &pb.RangeRequest{Key: []byte(key)}
	return &pb.TxnRequest{
		Compare: []*pb.Compare{absent},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}},
		Failure: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: read}}},
	}
}

// takeReads moves a transaction's else branch into a Reads.
func takeReads(txn *pb.TxnRequest) Reads {
	reads := txn.Failure
	txn.Failure = nil
	return func() []*pb.RequestOp { return reads }
}
