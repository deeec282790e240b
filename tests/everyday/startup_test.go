package everyday

import (
	"context"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The etcd leader crashes while a follower checks the password, so the login's proposal is lost.
// etcd tells only the first waiting read about the election, and that is another program's.
func TestNew_LeaderCrashesDuringTheLogin(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		cluster := newVirtualCluster(t, situation{})
		w := newWorld(t, cluster, password)
		time.AfterFunc(loginTime/2, func() {
			cluster.kill(0)
			startOtherReads(t, cluster.members[1:])
		})

		followers := w.endpoints(subjects)[1:]
		config := clientv3.Config{Endpoints: followers, Username: user, Password: etcdtest.PasswordOf(user)}
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		require.NoError(t, client.Close())
	})
}

// The etcd leader freezes while it checks the password. The first probes are slow because they wait
// for the election, and other programs' reads hide that. The next ones show that etcd isn't busy.
func TestNew_LeaderFreezesDuringTheLogin(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		cluster := newVirtualCluster(t, situation{latency: latencies{0, 4 * ms, 4 * ms}})
		w := newWorld(t, cluster, password)
		time.AfterFunc(loginTime/2, func() {
			cluster.freeze(0)
			startOtherReads(t, cluster.members[1:])
		})
		defer cluster.thaw(0)

		config := clientv3.Config{Endpoints: w.endpoints(subjects), Username: user, Password: etcdtest.PasswordOf(user)}
		began := time.Now()
		client, err := locker.NewFromConfig(t.Context(), config, 15)
		require.NoError(t, err)
		defer client.Close()

		require.Less(t, time.Since(began), memetcd.ElectionTime+2*time.Second)
	})
}

// startOtherReads has another program start a read on each of the followers.
func startOtherReads(t *testing.T, followers []*virtualMember) {
	for _, m := range followers {
		go m.Range(t.Context(), &pb.RangeRequest{Key: []byte("other")})
	}
}

// A new client knows no Raft term, so it can't see that an election has dropped its first request.
func TestNew_DuringAnElection(t *testing.T) {
	for late := 100 * ms; late < memetcd.ElectionTime; late += 300 * ms {
		simnet.Run(t, func(t *testing.T) {
			cluster := newVirtualCluster(t, situation{})
			began := time.Now()
			cluster.kill(0)
			time.Sleep(late)

			client, err := locker.New(cluster.endpoints(subjects), 30, 15, t.Context())
			require.NoError(t, err)
			defer client.Close()

			require.Less(t, time.Since(began), memetcd.ElectionTime+1200*ms, "started %v into the election", late)
		})
	}
}

// The same holds if the request waits on the old etcd leader, which is partitioned but reachable.
// etcd tells only one reader per member about the election, so most clients see no sign of it.
func TestNew_WhileTheLeaderIsPartitioned(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		const clients = 30
		cluster := newVirtualCluster(t, situation{})
		began := time.Now()
		cluster.isolate(cluster.leader())

		syncutil.For(clients, clients, func(i int) {
			late := time.Duration(i) * memetcd.ElectionTime / clients
			time.Sleep(late)

			client, err := locker.New(cluster.endpoints(subjects), 30, 15, t.Context())
			if !assert.NoError(t, err) {
				return
			}
			defer client.Close()

			assert.Less(t, time.Since(began), memetcd.ElectionTime+1700*ms, "started %v into the election", late)
		})
	})
}

// New takes one round trip to connect, one for the grant, and one to check the endpoints.
func TestNew_DialsDuringTheGrant(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		const roundTrip = 40 * ms
		cluster := newVirtualCluster(t, situation{latency: latencies{roundTrip, roundTrip, roundTrip}})

		began := time.Now()
		client, err := locker.New(cluster.endpoints(subjects), 5, 15, t.Context())
		require.NoError(t, err)
		defer client.Close()

		require.Less(t, time.Since(began), 3*roundTrip+roundTrip/2)
	})
}

// A program may create a client for each job. That costs no login.
func TestNewFromClient_StartsWithItsAuthToken(t *testing.T) {
	withCrowds(t, situation{passwordOnly: true}, func(t *testing.T, c *crowd) {
		newClient, err := c.setup.constructor(c.world, subjects, defaultTTL)
		require.NoError(t, err)

		c.resetCounts()
		client, err := newClient(context.Background())
		require.NoError(t, err)
		require.NoError(t, client.Close())

		reusedToken := c.logins() == 0
		require.Equal(t, c.setup.plain, reusedToken)
	})
}
