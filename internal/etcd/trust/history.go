package trust

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

// A history is what the client knows about the cluster's Raft term and revision. Comparing
// responses with it reveals a deposed etcd leader, a lagging member, or a rollback.
type history struct {
	checking atomic.Bool // a request from [Moment.CheckHistory] is in flight

	mu       sync.Mutex // guards the fields below
	term     uint64     // highest Raft term seen since the last restore
	revision int64      // highest revision known to be committed since the last restore
	restores int        // counts rollbacks and resets, so that earlier Moments can be ignored
}

// reset forgets the term and revision, so that the client trusts those of another cluster.
func (h *history) reset() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.term = 0
	h.revision = 0
	h.restores++
}

// observeTerm records a Raft term, or returns [failure.ErrStaleLeader] if a higher one is known.
func (h *history) observeTerm(term uint64) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	if term < h.term {
		return failure.ErrStaleLeader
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
		// A quorum's term decreases only if an operator restores the cluster, so even a lower term
		// replaces the recorded one.
		h.term = header.GetRaftTerm()
	} else {
		// The term has changed since the request was sent, so a response with a lower one is merely
		// late. Lowering the term would make the client trust a deposed etcd leader again.
		h.term = max(h.term, header.GetRaftTerm())
	}

	// If there has been a restore since the request was sent, the lower revision is no news.
	rolledBack = sent.Lags(header) && sent.restores == h.restores
	if rolledBack {
		h.restores++
		h.revision = header.GetRevision()
	}
	return rolledBack
}

// A Moment is a snapshot of what the client knew about etcd's revision and Raft term when it sent a
// request. Responses can arrive out of order, so each one is compared with the Moment of its own
// request.
type Moment struct {
	checker  *Checker
	restores int
	revision int64
	term     uint64
}

// Now returns the Moment for a request that the client is about to send.
func (c *Checker) Now() Moment {
	h := &c.history
	h.mu.Lock()
	defer h.mu.Unlock()
	return Moment{checker: c, restores: h.restores, revision: h.revision, term: h.term}
}

// Revision returns the highest revision that was known to be committed at m.
func (m Moment) Revision() int64 { return m.revision }

// Term returns the highest Raft term that was known at m.
func (m Moment) Term() uint64 { return m.term }

// Committed records that etcd has committed a revision. It has no effect if a rollback has been
// detected since m.
func (m Moment) Committed(revision int64) {
	h := &m.checker.history
	h.mu.Lock()
	defer h.mu.Unlock()
	if m.restores == h.restores {
		h.revision = max(h.revision, revision)
	}
}

// Lags reports whether a response's revision is lower than the one known to be committed at m.
func (m Moment) Lags(header *pb.ResponseHeader) bool {
	return header.GetRevision() > 0 && header.GetRevision() < m.revision
}

// Observe records the cluster ID and Raft term in a response header. It returns
// [failure.ErrStaleLeader] if the term is lower than in an earlier response, which happens when a
// paused etcd leader hasn't yet noticed that it was deposed. It returns [Checker.Conflict] if the
// endpoints belong to more than one cluster.
func (c *Checker) Observe(header *pb.ResponseHeader) error {
	if err := c.observeCluster(header.GetClusterId()); err != nil {
		return err
	}
	return c.history.observeTerm(header.GetRaftTerm())
}

// ObserveQuorum is like [Checker.Observe], but for the response to a request that went through
// Raft, and was sent at the given [Moment]. etcd applies such a request after everything it has
// already committed. A response with a lower revision than the Moment therefore proves a rollback,
// which is reported to Config.OnDataLost. That is not an error, because the response is current.
func (c *Checker) ObserveQuorum(sent Moment, header *pb.ResponseHeader) error {
	if err := c.observeCluster(header.GetClusterId()); err != nil {
		return err
	}

	revision := header.GetRevision()
	rolledBack := c.history.observeQuorum(sent, header)
	if rolledBack {
		dataLoss := fmt.Errorf("%w: from revision %d to %d", failure.ErrRolledBack, sent.revision, revision)
		c.config.OnDataLost(dataLoss)
	}
	sent.Committed(revision)
	return nil
}

// historyCheckTimeout bounds the request that [Moment.CheckHistory] sends.
const historyCheckTimeout = time.Minute

// CheckHistory must be called with the header of a response that did not go through Raft. If the
// response lacks a revision that was known to be committed at m, either the member is lagging or
// the cluster was rolled back. To find out which, CheckHistory sends a request through Raft in the
// background, unless one is already in flight.
func (m Moment) CheckHistory(header *pb.ResponseHeader) {
	if !m.Lags(header) {
		return
	}

	c := m.checker
	claimed := c.history.checking.CompareAndSwap(false, true)
	if !claimed {
		return
	}

	c.config.Tasks.Go(func() {
		defer c.history.checking.Store(false)
		ctx, cancel := context.WithTimeout(c.config.Life, historyCheckTimeout)
		defer cancel()
		c.config.Commit(ctx) // its response goes to ObserveQuorum, which reports a rollback
	})
}
