package request

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// A history is what the client knows about the cluster's Raft term and revision. Comparing
// responses with it reveals a deposed etcd leader, a lagging member, or a rollback.
type history struct {
	checking atomic.Bool // a request from [Moment.CheckHistory] is in flight

	mu       sync.Mutex // guards the fields below
	term     uint64     // highest Raft term seen since the last restore
	revision int64      // highest revision known to be committed since the last restore
	restores int        // counts rollbacks and resets, so that a Moment from before one can be ignored
}

// reset forgets the term and revision, so that the client trusts those of another cluster.
func (h *history) reset() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.term, h.revision = 0, 0
	h.restores++
}

// observeTerm records a Raft term, or returns [ErrStaleLeader] if a higher one is known.
func (h *history) observeTerm(term uint64) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if term < h.term {
		return ErrStaleLeader
	}
	h.term = term
	return nil
}

// observeQuorum records the Raft term of a response that went through Raft, and reports whether
// the response reveals a rollback that wasn't known yet.
func (h *history) observeQuorum(sent Moment, header *pb.ResponseHeader) (rolledBack bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.term == sent.term {
		h.term = header.GetRaftTerm()
	}
	h.term = max(h.term, header.GetRaftTerm())
	rolledBack = sent.Lags(header) && sent.restores == h.restores
	if rolledBack {
		h.restores++
		h.revision = header.GetRevision()
	}
	return rolledBack
}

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
	h := &c.history
	h.mu.Lock()
	defer h.mu.Unlock()
	return Moment{c, h.restores, h.revision, h.term}
}

// Revision returns the highest revision that was known to be committed at m.
func (m Moment) Revision() int64 { return m.revision }

// Term returns the highest Raft term that was known at m.
func (m Moment) Term() uint64 { return m.term }

// Committed records that etcd has committed a revision. The record has no effect if the cluster was
// rolled back after m.
func (m Moment) Committed(revision int64) {
	h := &m.conn.history
	h.mu.Lock()
	defer h.mu.Unlock()
	if m.restores == h.restores {
		h.revision = max(h.revision, revision)
	}
}

// Lags reports whether a member answered without the revision that was known to be committed at m.
func (m Moment) Lags(h *pb.ResponseHeader) bool {
	return h.GetRevision() > 0 && h.GetRevision() < m.revision
}

// Observe records the cluster and the Raft term in the header of an answer. It returns
// ErrStaleLeader if the term is lower than in an earlier answer. Such a leader was paused, and has
// not noticed yet that it was replaced. Observe returns an error that wraps ErrTwoClusters if the
// endpoints belong to more than one cluster.
func (c *Conn) Observe(h *pb.ResponseHeader) error {
	if err := c.observeCluster(h.GetClusterId()); err != nil {
		return err
	}
	return c.history.observeTerm(h.GetRaftTerm())
}

// ObserveQuorum is Observe for the answer to a request that went through Raft. sent is the Moment
// of the request. Etcd applies such a request after everything that it committed before. So a lower
// revision proves that the cluster was rolled back.
//
// The term of a quorum never decreases, unless an operator restores the cluster. So a lower term
// replaces the recorded one. But if the recorded term has changed since the request, the answer is
// only late. The recorded term then stays, because the client must not trust a replaced leader
// again.
func (c *Conn) ObserveQuorum(sent Moment, h *pb.ResponseHeader) error {
	if err := c.observeCluster(h.GetClusterId()); err != nil {
		return err
	}
	if c.history.observeQuorum(sent, h) {
		c.OnDataLost(fmt.Errorf("%w: from revision %d to %d", ErrRolledBack, sent.revision, h.GetRevision()))
	}
	sent.Committed(h.GetRevision())
	return nil
}

// maxCheck is how long the answer to CheckHistory may take.
const historyCheckTimeout = time.Minute

// CheckHistory must be called with the header of an answer that did not go through Raft. If the
// member lacks a revision that was known to be committed at m, it may only lag behind. Or the
// cluster was rolled back. CheckHistory then asks a quorum, in the background.
func (m Moment) CheckHistory(h *pb.ResponseHeader) {
	c := m.conn
	if !m.Lags(h) || !c.history.checking.CompareAndSwap(false, true) {
		return
	}
	c.tasks.Go(func() {
		defer c.history.checking.Store(false)
		ctx, cancel := context.WithTimeout(c.life, historyCheckTimeout)
		defer cancel()
		c.KV.Txn(c.authTokens.mark(ctx), emptyTxn)
	})
}

// emptyTxn changes nothing. A nested transaction goes through Raft, and an empty one needs no right
// to any key.
var emptyTxn = &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: &pb.TxnRequest{}}}}}
