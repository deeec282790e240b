package memetcd

import (
	"context"
	"net"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"
)

// A Member serves client requests. Its undocumented methods implement etcd's gRPC services.
//
// gRPC requires servers to embed the Unimplemented types, which handle the requests that memetcd
// doesn't support.
//
// A Member's unexported methods require the caller to hold Cluster.mu, unless they say that they
// acquire it.
type Member struct {
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	pb.UnimplementedWatchServer
	pb.UnimplementedAuthServer
	pb.UnimplementedMaintenanceServer

	ID      uint64
	cluster *Cluster

	receiving sync.WaitGroup // goroutines that read requests from watch streams

	// Guarded by Cluster.mu:
	lags     bool // set by Lag
	paused   bool
	isolated bool     // set by Isolate
	stale    *stale   // non-nil while the member is unaware of an election
	view     *store   // the member's local state while it is behind; nil otherwise
	missed   []change // changes committed since view
	streams  []*watchStream

	confirming bool // a linearizable read is waiting for a leader, even if its client has given up

	eviction   *time.Timer                     // calls evict; nil while the member has a working leader
	lostLeader time.Time                       // when eviction was set
	needLeader map[int]context.CancelCauseFunc // the streams that require a leader, by number
	admitted   int                             // how many such streams there have been
}

// stale is the outdated state of a member that was paused during an election.
type stale struct {
	term   uint64
	leases map[int64]deadline // the deadlines it last knew, if it was the leader; else nil
	timer  *time.Timer        // makes it learn of the election; nil until Resume
}

// Serve serves gRPC requests on l until stop is called. stop closes all connections and waits for
// all goroutines to exit.
func (m *Member) Serve(l net.Listener, opts ...grpc.ServerOption) (stop func()) {
	const overhead = 512 << 10 // how many more bytes etcd accepts than it can commit

	// Like etcd, close connections that ping more often than this.
	pings := keepalive.EnforcementPolicy{MinTime: 5 * time.Second}
	opts = append(admission(m), opts...)
	opts = append(opts,
		grpc.MaxRecvMsgSize(maxRequestBytes+overhead),
		grpc.WaitForHandlers(true),
		grpc.KeepaliveEnforcementPolicy(pings),
	)

	server := grpc.NewServer(opts...)
	pb.RegisterKVServer(server, m)
	pb.RegisterLeaseServer(server, m)
	pb.RegisterWatchServer(server, m)
	pb.RegisterAuthServer(server, m)
	pb.RegisterMaintenanceServer(server, m)

	// Serve's error only reports that stop was called or l was closed.
	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(l) })
	return func() {
		server.Stop()
		serving.Wait()
		m.receiving.Wait()
	}
}

// Lag makes the member stop or resume applying commits. While it lags, its serializable reads and
// watches are stale, and other requests block until it has caught up.
func (m *Member) Lag(lags bool) {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()

	m.lags = lags
	m.update()
}

// Isolate partitions the member from its peers, or heals the partition. Clients can still reach an
// isolated member: its serializable reads and watches are stale, and all other requests hang. While
// the leader is isolated, nothing is committed until ElectLeader is called.
func (m *Member) Isolate(isolated bool) {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()

	m.isolated = isolated
	m.update()
	m.cluster.revokeExpired()
}

// votes reports whether the member counts toward quorum.
func (m *Member) votes() bool { return !m.paused && !m.isolated }

// Pause pauses the member as SIGSTOP does, so its requests block until [Member.Resume]. While the
// leader is paused, nothing is committed until [Cluster.ElectLeader] is called.
func (m *Member) Pause() {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()

	m.paused = true
	m.update()
}

// Resume undoes [Member.Pause]. If an election took place meanwhile, the member learns of it only
// after the duration unaware, and until then its responses carry the old Raft term.
//
// During that time, a deposed leader also acknowledges keepalives, to no effect. It starts by
// revoking the leases that it believes have expired, even if their holders have renewed them
// through other members.
func (m *Member) Resume(unaware time.Duration) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()

	m.paused = false
	if m.stale != nil && unaware > 0 {
		m.revokeByStaleDeadlines()
		m.learnTermAfter(unaware)
	} else {
		m.learnTerm()
	}

	m.update()
	c.revokeExpired()
}

// revokeByStaleDeadlines revokes the leases that a deposed leader believes have expired.
func (m *Member) revokeByStaleDeadlines() {
	c := m.cluster
	for _, id := range sortedKeys(m.stale.leases) {
		l := c.leases[id]
		if l != nil && m.stale.leases[id].passed() && c.canCommit() {
			c.revoke(l)
		}
	}
}

// learnTermAfter makes a member that missed an election learn of it after a delay.
func (m *Member) learnTermAfter(delay time.Duration) {
	m.stopTimer()
	m.stale.timer = time.AfterFunc(delay, func() {
		m.cluster.mu.Lock()
		defer m.cluster.mu.Unlock()

		if m.paused {
			return // the next Resume sets another timer
		}
		m.stale = nil
		m.update()
	})
}

// stopTimer stops the timer that learnTermAfter has set, if any.
func (m *Member) stopTimer() {
	if m.stale != nil && m.stale.timer != nil {
		m.stale.timer.Stop()
	}
}

// learnTerm brings the member up to the current Raft term.
func (m *Member) learnTerm() {
	m.stopTimer()
	m.stale = nil
}

// restart resets the member as if it had just started with the cluster's current data.
func (m *Member) restart() {
	m.learnTerm()
	m.lags = false
	m.paused = false
	m.isolated = false
	m.view = nil
	m.missed = nil
}

// update must be called after a change to lags, paused, isolated or stale.
func (m *Member) update() {
	behind := m.lags || !m.votes() || m.stale != nil
	switch {
	case behind && m.view == nil:
		m.view = m.cluster.store.clone()
	case !behind && m.view != nil:
		missed := m.missed
		m.view = nil
		m.missed = nil
		m.notify(missed)
	}

	m.cluster.wake()
}

// learn delivers changes to the member's watches, or queues them if the member is behind.
func (m *Member) learn(changes []change) {
	if m.view != nil {
		m.missed = append(m.missed, changes...)
		return
	}
	m.notify(changes)
}

func (m *Member) notify(changes []change) {
	for _, s := range m.streams {
		s.notifyLocked(changes)
	}
}

// known returns the store that the member serves serializable reads from.
func (m *Member) known() *store {
	if m.view != nil {
		return m.view
	}
	return m.cluster.store
}

// header returns the header for a response that the member sends now.
func (m *Member) header() *pb.ResponseHeader {
	h := &pb.ResponseHeader{
		ClusterId: m.cluster.config.ID,
		MemberId:  m.ID,
		Revision:  m.known().revision,
		RaftTerm:  m.cluster.term,
	}
	if m.stale != nil {
		h.RaftTerm = m.stale.term
	}
	return h
}

// await waits until blocked returns false. If ctx is done first, it returns the context's error as
// a gRPC status. It releases Cluster.mu while waiting.
func (m *Member) await(ctx context.Context, blocked func() bool) error {
	for blocked() {
		changed := m.cluster.changed
		m.cluster.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		}
		m.cluster.mu.Lock()

		if err := ctx.Err(); err != nil {
			return status.FromContextError(err).Err()
		}
	}
	return nil
}

// awaitRunning blocks while the member is paused.
func (m *Member) awaitRunning(ctx context.Context) error {
	return m.await(ctx, func() bool { return m.paused })
}

// awaitLeader blocks until the member can forward a request to a leader that can commit.
func (m *Member) awaitLeader(ctx context.Context) error {
	return m.await(ctx, func() bool { return !m.reachesLeader() })
}

func (m *Member) reachesLeader() bool { return m.votes() && m.stale == nil && m.cluster.canCommit() }

// awaitApplied blocks until the member has applied every commit, as etcd does before responding.
func (m *Member) awaitApplied(ctx context.Context) error {
	return m.await(ctx, func() bool { return m.view != nil })
}
