package request

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// A Moment is what the client knew about etcd's revision and Raft term when it sent a request.
// Answers can arrive in another order than the requests, so the client compares each answer with
// the Moment of its own request.
type Moment struct {
	conn     *Conn
	restores int
	revision int64
	term     uint64
}

// Now returns the Moment for a request that the client is about to send.
func (c *Conn) Now() Moment {
	c.mu.Lock()
	defer c.mu.Unlock()
	return Moment{c, c.restores, c.revision, c.term}
}

// Revision returns the highest revision that was known to be committed at m.
func (m Moment) Revision() int64 { return m.revision }

// Term returns the highest Raft term that was known at m.
func (m Moment) Term() uint64 { return m.term }

// Committed records that etcd has committed a revision. The record has no effect if the cluster was
// rolled back after m.
func (m Moment) Committed(revision int64) {
	m.conn.mu.Lock()
	defer m.conn.mu.Unlock()
	if m.restores == m.conn.restores {
		m.conn.revision = max(m.conn.revision, revision)
	}
}

// Lags reports whether a member answered without the revision that was known to be committed at m.
func (m Moment) Lags(h *pb.ResponseHeader) bool {
	return h.GetRevision() > 0 && h.GetRevision() < m.revision
}

// maxCheck is how long the answer to CheckHistory may take.
const maxCheck = time.Minute

// CheckHistory must be called with the header of an answer that did not go through Raft. If the
// member lacks a revision that was known to be committed at m, it may only lag behind. Or the
// cluster was rolled back. CheckHistory then asks a quorum, in the background.
func (m Moment) CheckHistory(h *pb.ResponseHeader) {
	c := m.conn
	if !m.Lags(h) || !c.checking.CompareAndSwap(false, true) {
		return
	}
	c.tokens.running.Go(func() {
		defer c.checking.Store(false)
		ctx, cancel := context.WithTimeout(c.tokens.life, maxCheck)
		defer cancel()
		c.KV.Txn(c.tokens.mark(ctx), emptyTxn)
	})
}

// emptyTxn changes nothing. A nested transaction goes through Raft, and an empty one needs no right
// to any key.
var emptyTxn = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}}}

// kvClient checks the answers to transactions, and returns the errors of etcd.
type kvClient struct {
	pb.KVClient
	conn *Conn
}

var errLags = errors.New("etcd member returned stale data")

// Txn returns the first error that leaves the outcome unknown, even if a later attempt succeeds.
// The interceptor of clientv3 resends a transaction that a proxy has cancelled, although etcd may
// have applied it. The caller would not expect the effect of that first attempt in the second
// answer.
func (k kvClient) Txn(ctx context.Context, t *pb.TxnRequest, opts ...grpc.CallOption) (*pb.TxnResponse, error) {
	var unknown error
	refused := false // a member has refused the token, and etcd's client has got another one
	attempted := grpc.OnFinish(func(err error) {
		if err = Error(err); unknown == nil && err != nil && !Classify(err).NotApplied {
			unknown = err
		}
		if refused && (err == nil || AuthTokenRejected(err)) {
			k.conn.recheck()
		}
		refused = AuthTokenRejected(err)
	})
	var throughRaft, needsQuorum bool // etcd sends everything but plain reads through Raft
	for _, op := range slices.Concat(t.Success, t.Failure) {
		throughRaft = throughRaft || op.GetRequestRange() == nil
		needsQuorum = needsQuorum || !op.GetRequestRange().GetSerializable()
	}
	sent := k.conn.Now()
	resp, err := call(ctx, k.conn, k.KVClient.Txn, t, append(opts, NoRecvLimit, attempted)...)
	if err = cmp.Or(unknown, err); err != nil {
		return nil, Error(err)
	}
	if throughRaft {
		return resp, k.conn.ObserveQuorum(sent, resp.Header)
	}
	// The term does not matter, because the revision shows whether a read is old.
	if err := k.conn.Observe(resp.Header); errors.Is(err, ErrTwoClusters) {
		return nil, err
	}
	if needsQuorum && sent.Lags(resp.Header) {
		// A leader that was paused may return old data. Only an answer through Raft shows whether
		// the cluster was rolled back.
		k.Txn(ctx, emptyTxn)
		return nil, errLags
	}
	sent.Committed(resp.Header.GetRevision())
	return resp, nil
}
