package memetcd

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// Timings of etcd with its default flags.
const (
	// ElectionTime is how long a member takes to notice that it has no leader, which is also when
	// it calls an election. In etcd, it is a random time between one and two seconds.
	ElectionTime = 1900 * time.Millisecond

	// evictionTime is how much later the member ends the streams that require a leader.
	evictionTime = 3 * time.Second

	// RequestTimeout is how long a member waits for a request that it has forwarded to the leader.
	RequestTimeout = 7 * time.Second
)

// noticeLeader records which members have lost or regained contact with a working leader.
func (c *Cluster) noticeLeader() {
	for _, m := range c.members {
		if m.confirming && m.reachesLeader() {
			m.confirming = false
		}

		// A paused member notices nothing.
		lost := !m.paused && (m.isolated || !c.canCommit())
		switch {
		case lost && m.eviction == nil:
			m.lostLeader = time.Now()
			m.eviction = time.AfterFunc(ElectionTime+evictionTime, m.evict)
		case !lost && m.eviction != nil:
			m.eviction.Stop()
			m.eviction = nil
		}
	}
}

// leaderless reports whether the member knows that it has no leader.
func (m *Member) leaderless() bool {
	return m.eviction != nil && time.Since(m.lostLeader) >= ElectionTime
}

// evict ends the streams that require a leader. It acquires Cluster.mu.
func (m *Member) evict() {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()

	if m.leaderless() {
		for _, cancel := range m.needLeader {
			cancel(rpctypes.ErrGRPCNoLeader)
		}
	}
}

func requiresLeader(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)) > 0
}

// Admit returns an error if a request requires a leader and the member knows that it has none.
// [Member.Serve] calls it for every request; callers that bypass gRPC must do so themselves.
func (m *Member) Admit(ctx context.Context) error {
	if !requiresLeader(ctx) {
		return nil
	}

	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()
	if m.leaderless() {
		return rpctypes.ErrGRPCNoLeader
	}
	return nil
}

// AdmitStream is like [Member.Admit] for a stream, which it then passes to serve. If the stream
// requires a leader and the member goes without one for too long, it cancels serve's context.
func (m *Member) AdmitStream(ctx context.Context, serve func(context.Context) error) error {
	if err := m.Admit(ctx); err != nil {
		return err
	}
	if !requiresLeader(ctx) {
		return serve(ctx)
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)

	m.cluster.mu.Lock()
	m.admitted++
	number := m.admitted
	m.needLeader[number] = cancel
	m.cluster.mu.Unlock()

	err := serve(ctx)

	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()
	delete(m.needLeader, number)
	if cause := context.Cause(ctx); cause == rpctypes.ErrGRPCNoLeader {
		return cause
	}
	return err
}

// admission returns the server options that apply a member's Admit and AdmitStream. They run after
// an interceptor that is installed with grpc.UnaryInterceptor or grpc.StreamInterceptor.
func admission(m *Member) []grpc.ServerOption {
	unary := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
		if err := m.Admit(ctx); err != nil {
			return nil, err
		}
		return serve(ctx, req)
	}

	stream := func(server any, s grpc.ServerStream, _ *grpc.StreamServerInfo, serve grpc.StreamHandler) error {
		return m.AdmitStream(s.Context(), func(ctx context.Context) error {
			return serve(server, admittedStream{ServerStream: s, ctx: ctx})
		})
	}
	return []grpc.ServerOption{grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)}
}

// An admittedStream is a stream with the context that [Member.AdmitStream] may cancel.
type admittedStream struct {
	grpc.ServerStream
	ctx context.Context
}

func (s admittedStream) Context() context.Context { return s.ctx }

// propose is like [Member.awaitLeader] for a request that goes through the Raft log. A follower
// forwards it only once, so it is lost if the leader has failed and is then replaced.
func (m *Member) propose(ctx context.Context) error {
	c := m.cluster

	// A member that is paused hasn't read the request yet, and one without a leader holds it back.
	sentToFailedLeader := m.votes() && !c.leader.votes() && !m.leaderless()
	term := c.term
	sent := time.Now()

	if err := m.awaitLeader(ctx); err != nil {
		return err
	}
	lost := sentToFailedLeader && c.term != term
	if !lost {
		return nil
	}

	// The member can't tell that the proposal is lost, so it waits until the request times out.
	c.mu.Unlock()
	defer c.mu.Lock()
	select {
	case <-time.After(RequestTimeout - time.Since(sent)):
	case <-senderContext(ctx).Done():
	}
	return rpctypes.ErrGRPCTimeoutDueToLeaderFail
}

// confirmRead is like [Member.awaitLeader] for a linearizable read. Unlike a proposal, a read is
// never lost. The member asks the leader about one batch of reads at a time, and repeats its
// question until it gets a response. If another leader is elected meanwhile, it promptly tells the
// client of the first read to retry. Reads that arrived later are in the next batch, and succeed.
func (m *Member) confirmRead(ctx context.Context) error {
	if err := m.awaitRunning(ctx); err != nil {
		return err
	}

	term := m.cluster.term
	first := !m.confirming
	m.confirming = !m.reachesLeader()
	if err := m.awaitLeader(ctx); err != nil {
		return err
	}

	if first && m.cluster.term != term {
		return rpctypes.ErrGRPCLeaderChanged
	}
	return nil
}
