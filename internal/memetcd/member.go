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

// A Member answers the requests of clients. Its methods that are not documented are those of etcd's
// gRPC services.
//
// gRPC asks servers to embed the Unimplemented types. They answer requests that this etcd does not
// know.
type Member struct {
	pb.UnimplementedKVServer
	pb.UnimplementedLeaseServer
	pb.UnimplementedWatchServer
	pb.UnimplementedAuthServer
	pb.UnimplementedMaintenanceServer

	ID      uint64
	cluster *Cluster

	receiving sync.WaitGroup // goroutines that read the requests of watch streams

	// Guarded by Cluster.mu:
	lags     bool // set by Lag
	paused   bool
	isolated bool     // set by Isolate
	stale    *stale   // not nil while the member has missed an election
	view     *store   // what the member knows while it is behind; otherwise nil
	missed   []change // what was committed since view
	streams  []*watchStream
}

// stale is what a member that was paused still believes.
type stale struct {
	term   uint64
	leases map[int64]deadline // as the member last knew them, if it led; otherwise nil
	timer  *time.Timer        // ends the belief after Resume; nil before
}

// Serve answers the requests that arrive at a listener, until stop is called. stop ends all
// connections and waits for all goroutines.
func (m *Member) Serve(l net.Listener, opts ...grpc.ServerOption) (stop func()) {
	const overhead = 512 << 10                                     // etcd accepts so many bytes more than it can commit
	pings := keepalive.EnforcementPolicy{MinTime: 5 * time.Second} // more of them end a connection, as in etcd
	server := grpc.NewServer(append(opts, grpc.MaxRecvMsgSize(maxRequestBytes+overhead), grpc.WaitForHandlers(true), grpc.KeepaliveEnforcementPolicy(pings))...)
	pb.RegisterKVServer(server, m)
	pb.RegisterLeaseServer(server, m)
	pb.RegisterWatchServer(server, m)
	pb.RegisterAuthServer(server, m)
	pb.RegisterMaintenanceServer(server, m)
	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(l) }) // its error says that stop was called, or that l was closed
	return func() {
		server.Stop()
		serving.Wait()
		m.receiving.Wait()
	}
}

// Lag makes the member stop applying what the others commit, or go on. While it lags behind,
// serializable reads and watches show the past, and other requests are answered when it has caught
// up.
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

// Pause stops the member, as SIGSTOP does: requests wait for Resume. While the leader is paused,
// nothing is committed until ElectLeader is called.
func (m *Member) Pause() {
	m.cluster.mu.Lock()
	defer m.cluster.mu.Unlock()
	m.paused = true
	m.update()
}

// Resume ends Pause. If there was an election meanwhile, the member notices it after the time
// unaware. Until then its answers have the old Raft term. A former leader also answers renewals,
// without effect, and begins by revoking the leases that it believes to have expired. Their holders
// may have renewed them through other members.
func (m *Member) Resume(unaware time.Duration) {
	c := m.cluster
	c.mu.Lock()
	defer c.mu.Unlock()
	m.paused = false
	switch {
	case m.stale == nil:
	case unaware <= 0:
		m.learnTerm()
	default:
		for _, id := range sorted(m.stale.leases) {
			if l := c.leases[id]; l != nil && m.stale.leases[id].passed() && c.canCommit() {
				c.revoke(l)
			}
		}
		m.stopTimer()
		m.stale.timer = time.AfterFunc(unaware, func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			if !m.paused { // otherwise the next Resume sets another timer
				m.stale = nil
				m.update()
			}
		})
	}
	m.update()
	c.revokeExpired()
}

func (m *Member) stopTimer() {
	if m.stale != nil && m.stale.timer != nil {
		m.stale.timer.Stop()
	}
}

// learnTerm makes the member know the present Raft term.
func (m *Member) learnTerm() {
	m.stopTimer()
	m.stale = nil
}

// restart puts the member into the state of one that has just started on the data of the cluster.
func (m *Member) restart() {
	m.learnTerm()
	m.lags, m.paused, m.isolated, m.view, m.missed = false, false, false, nil, nil
}

// update acts on a change of lags, paused, isolated or stale.
func (m *Member) update() {
	switch behind := m.lags || !m.votes() || m.stale != nil; {
	case behind && m.view == nil:
		m.view = m.cluster.store.clone()
	case !behind && m.view != nil:
		missed := m.missed
		m.view, m.missed = nil, nil
		m.notify(missed)
	}
	m.cluster.wake()
}

// learn passes changes on to the watches of the member, at once or when it has caught up.
func (m *Member) learn(changes []change) {
	if m.view != nil {
		m.missed = append(m.missed, changes...)
		return
	}
	m.notify(changes)
}

func (m *Member) notify(changes []change) {
	for _, s := range m.streams {
		s.notify(changes)
	}
}

// known is what the member answers serializable reads from.
func (m *Member) known() *store {
	if m.view != nil {
		return m.view
	}
	return m.cluster.store
}

// header returns the header of an answer that the member sends now.
func (m *Member) header() *pb.ResponseHeader {
	h := &pb.ResponseHeader{ClusterId: m.cluster.config.ID, MemberId: m.ID, Revision: m.known().revision, RaftTerm: m.cluster.term}
	if m.stale != nil {
		h.RaftTerm = m.stale.term
	}
	return h
}

// await blocks while blocked returns true, or until ctx ends, whose error it returns. The caller
// must hold Cluster.mu. await releases it while it blocks.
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

// awaitLeader blocks until the member can pass a request on to a leader that can commit.
func (m *Member) awaitLeader(ctx context.Context) error {
	return m.await(ctx, func() bool { return !m.votes() || m.stale != nil || !m.cluster.canCommit() })
}

// awaitApplied blocks until the member has applied all that is committed, as it does before it
// answers.
func (m *Member) awaitApplied(ctx context.Context) error {
	return m.await(ctx, func() bool { return m.view != nil })
}
