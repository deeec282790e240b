package request

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

func TestRoute_HealthyClusterPaysNothing(t *testing.T) {
	for _, distance := range [][3]time.Duration{
		{},
		{40 * ms, 40 * ms, 40 * ms},
		{0, 0, 60 * ms},
		{100 * ms, 300 * ms, 300 * ms},
	} {
		prepare := func(r *rig) {
			for i, d := range distance {
				r.setDelay(i, d)
			}
		}
		withPreparedRig(t, "0 1 2", prepare, func(t *testing.T, r *rig) {
			r.write(100, 5*time.Second)
			require.EqualValues(t, 100, r.writes.Load(), distance)
			require.Zero(t, r.probes.Load(), distance)
			require.EqualValues(t, 3, r.connections(), distance)
		})
	}
}

func TestRoute_SlowClusterGetsNoDuplicates(t *testing.T) {
	for _, latency := range []time.Duration{50 * ms, 400 * ms, 3 * time.Second} {
		withRig(t, "0 1 2", func(t *testing.T, r *rig) {
			r.write(1, time.Second) // reveals the Raft term, as a real client's first grant does
			synctest.Wait()
			dials := r.dials.Load()

			for i := range rigMembers {
				r.setDelay(i, latency+time.Duration(i)*latency/10)
			}
			r.write(99, 5*time.Second)

			require.EqualValues(t, 100, r.writes.Load(), latency)
			require.Empty(t, r.logged(), latency)
			if latency < stall {
				require.Less(t, int(r.probes.Load()), 25, latency)
				require.Equal(t, dials, r.dials.Load(), "connections")
			}
		})
	}
}

// Every request is overdue, so only the client's restraint keeps it from multiplying the load.
func TestRoute_VerySlowClusterGetsFewProbes(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.setAllDelays(1500 * ms)
		r.write(10, 5*time.Second)

		r.setDelay(2, 2700*ms) // the slowest, but not by much for this cluster
		probes, dials := r.probes.Load(), r.dials.Load()
		const n = 60
		r.write(n, 5*time.Second)

		require.LessOrEqual(t, int(r.probes.Load()-probes), n, "probes")
		require.Equal(t, dials, r.dials.Load(), "connections")
		require.Zero(t, r.resent(), "resends")
	})
}

// An endpoint that leads to another member after a reconnection is no proxy, so slow commits still
// cause no duplicates.
func TestRoute_ReplacedMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		slowCommits := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
			if _, ok := req.(*pb.TxnRequest); ok {
				syncutil.Sleep(ctx, 900*ms)
			}
			return serve(ctx, req)
		}

		servers := NewServers(t, grpc.UnaryInterceptor(slowCommits))
		members := newOpenCluster(t).Members()
		servers.ServeMember("a", members[0])
		conn := logInTo(t, servers)
		require.NoError(t, conn.start())
		require.NoError(t, conn.read(5*time.Second))

		servers.Stop("a")
		servers.ServeMember("a", members[1])
		time.Sleep(time.Minute)
		require.NoError(t, conn.read(5*time.Second))

		require.Zero(t, conn.resent())
	})
}

// A leader that shuts down transfers its leadership within milliseconds, and drops proposals
// meanwhile. Only the Raft term shows that.
func TestResend_AfterALeadershipTransfer(t *testing.T) {
	withRig(t, "1 2", func(t *testing.T, r *rig) {
		r.write(1, time.Second)

		r.cluster.Members()[0].Pause()
		time.AfterFunc(5*ms, r.cluster.ElectLeader)
		slowest := r.write(1, 5*time.Second)
		require.Less(t, slowest, overdue+10*ms)
		require.Empty(t, r.logged())
	})
}

// A write that a follower has forwarded to the failed leader is resent when the election is over,
// even if the client has come to expect slow responses.
func TestResend_AfterAnElection(t *testing.T) {
	for member := range 3 {
		for _, latency := range []time.Duration{0, 200 * ms} {
			withRig(t, "0 1 2", func(t *testing.T, r *rig) {
				r.prefer(member)
				r.setAllDelays(latency)
				if latency > 0 {
					r.write(10, time.Second)
				}
				r.setAllDelays(0)

				const election = 1500 * ms
				r.cluster.Members()[0].Pause()
				time.AfterFunc(election, r.cluster.ElectLeader)

				slowest := r.write(10, 5*time.Second)
				require.Less(t, slowest, election+20*ms)
				require.Equal(t, 1, r.resent())
			})
		}
	}
}

// A connection breaks after the client has picked it, and gRPC holds the request until the member
// accepts a new one.
func TestResend_MemberIsReconnecting(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.prefer(2)
		r.connectTime.Store(int64(time.Hour))
		disconnect := sync.OnceFunc(func() {
			r.stop(2)
			time.Sleep(ms)
		})

		began := time.Now()
		result := Do(within(5*time.Second), r.Conn, func(ctx context.Context, m Member) (*pb.TxnResponse, error) {
			disconnect()
			return m.Txn(ctx, emptyTxn)
		})
		require.NoError(t, result.Err)
		require.Less(t, time.Since(began), tolerance+10*ms)
	})
}

// Without quorum, the client neither polls nor resends, and keeps its connections.
func TestResend_NotWithoutQuorum(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		for _, m := range r.cluster.Members()[1:] {
			m.Isolate(true)
		}

		require.ErrorIs(t, r.read(time.Minute), failure.ErrNoAnswer)
		require.Zero(t, r.resent())
		require.Less(t, int(r.probes.Load()), 60)
		require.Less(t, int(r.dials.Load()), 30)
		require.Empty(t, r.logged())
	})
}

// The request itself waits inside etcd, and gets no error that would explain its timeout.
func TestDo_NamesTheMissingLeader(t *testing.T) {
	for _, endpoints := range []string{"0 1 2", "balancer"} {
		withRig(t, endpoints, func(t *testing.T, r *rig) {
			r.write(1, time.Second)
			for _, m := range r.cluster.Members() {
				m.Isolate(true)
			}

			err := r.read(5 * time.Second)
			require.EqualError(t, err, "timed out waiting for etcd (last attempt: etcdserver: no leader)", endpoints)
		})
	}
}

// However many requests are overdue, the members get one probe each.
func TestProbes_OnceForAllRequests(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.write(1, time.Second)
		r.setAllDelays(60 * ms)

		var all sync.WaitGroup
		for range 100 {
			all.Go(func() { assert.NoError(t, r.read(5*time.Second)) })
		}
		all.Wait()

		require.EqualValues(t, 3, r.probes.Load())
	})
}

// Closing waits for the last probe, and no longer.
func TestDrain_ReturnsAfterTheLastProbe(t *testing.T) {
	withRig(t, "0 1 2", func(t *testing.T, r *rig) {
		r.setAllDelays(60 * ms)
		r.write(1, time.Second)

		began := time.Now()
		r.Drain(t.Context())
		require.Equal(t, overdue, time.Since(began))
		require.Zero(t, r.canceled.Load())
	})
}
