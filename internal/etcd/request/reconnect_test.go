package request

import (
	"context"
	"crypto/tls"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A NAT has dropped the client's connections, but new ones get through.
func TestRoute_DeadConnections(t *testing.T) {
	for _, endpoints := range []string{"0 1 2", "balancer"} {
		withRig(t, endpoints, func(t *testing.T, r *rig) {
			r.write(1, time.Second)

			r.dropConnections()
			slowest := r.write(10, 5*time.Second)
			require.Less(t, slowest, overdue+stall+tolerance+10*ms, endpoints)

			time.Sleep(time.Second)
			require.Contains(t, r.logged(), "replaced an unresponsive connection")
		})
	}
}

// A NAT has dropped the connection to the nearest member, and the others keep responding.
func TestRoute_OneDeadConnection(t *testing.T) {
	prepare := func(r *rig) {
		r.setAllDelays(70 * ms)
		r.setDelay(1, 0)
	}
	withPreparedRig(t, "0 1 2", prepare, func(t *testing.T, r *rig) {
		r.write(10, time.Second)

		r.deadMember.Store(1)
		r.dropConnections()
		r.write(1, time.Second)

		time.Sleep(recheck + stall)
		slowest := r.write(10, time.Second)
		require.Equal(t, ms, slowest)
	})
}

// The only endpoint is a load balancer, and the member behind the client's connection is bad.
func TestRoute_BehindALoadBalancer(t *testing.T) {
	for what, fail := range map[string]func(m *memetcd.Member){
		"frozen":      (*memetcd.Member).Pause,
		"partitioned": func(m *memetcd.Member) { m.Isolate(true) },
	} {
		withRig(t, "balancer", func(t *testing.T, r *rig) {
			fail(r.cluster.Members()[1])
			slowest := r.write(10, 5*time.Second)
			require.Less(t, slowest, overdue+stall+tolerance+10*ms, what)

			slowest = r.write(10, 5*time.Second)
			require.Equal(t, ms, slowest, what)
		})
	}
}

// The first new connection through the load balancer reaches the bad member again.
func TestRoute_BalancerRepeatsTheBadMember(t *testing.T) {
	withRig(t, "balancer", func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Pause()
		r.dials.Add(rigMembers - 1) // skips the other members' turns

		slowest := r.write(1, 5*time.Second)
		require.Less(t, slowest, overdue+stall+stall/2+tolerance+10*ms)
	})
}

// The only endpoint is a load balancer with a dead backend, which drops the client's SYN. The spare
// connections must continue after the first dial has timed out.
func TestRoute_BalancerWithADeadBackend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		servers.ServeMember("a", newOpenCluster(t).Leader())

		const droppedDials = 4
		var dials atomic.Int64
		balancer := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			number := dials.Add(1)
			if number <= droppedDials {
				syncutil.Sleep(ctx, 2*time.Second)
				return nil, context.DeadlineExceeded
			}
			return servers.dial(ctx, "a")
		})
		config := anonymousConfig(t, []string{"balancer"}, balancer)
		conn := connect(t, newSource(t, config, time.Second), ttl)

		require.NoError(t, conn.read(3500*ms))
	})
}

// Behind a load balancer, a member without an etcd leader rejects every stream, so nothing is ever
// overdue.
func TestRoute_RejectedBehindALoadBalancer(t *testing.T) {
	withRig(t, "balancer", func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Isolate(true)
		time.Sleep(memetcd.ElectionTime)

		s, err := r.pick(t).OpenRenewals(t.Context(), t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		_, err = s.Client.Recv()
		r.PrepareRetry(err)

		time.Sleep(stall + tolerance + 10*ms)
		slowest := r.write(1, time.Second)
		require.Equal(t, ms, slowest)
	})
}

// The client retries a rejected TLS handshake about twice a second, however many requests fail.
func TestRedial_ExpiredCertificate(t *testing.T) {
	for _, expired := range []string{"client", "server"} {
		synctest.Test(t, func(t *testing.T) {
			ca := certs.NewAuthority(t)
			var handshakes atomic.Int64
			server := &tls.Config{
				Certificates: []tls.Certificate{ca.Issue(t, "etcd", "a")},
				ClientAuth:   tls.RequireAndVerifyClientCert,
				ClientCAs:    ca.Pool(),
				GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
					handshakes.Add(1)
					return nil, nil
				},
			}
			client := &tls.Config{
				Certificates: []tls.Certificate{ca.Issue(t, "client")},
				RootCAs:      ca.Pool(),
				MaxVersion:   tls.VersionTLS12, // in 1.3, the rejection races gRPC's first write
			}

			nextYear := func() time.Time { return time.Now().AddDate(1, 0, 0) }
			if expired == "client" {
				server.Time = nextYear
			} else {
				client.Time = nextYear
			}

			cluster := newOpenCluster(t)
			servers := NewServers(t, grpc.Creds(credentials.NewTLS(server)))
			servers.Serve("a", cluster)
			config := anonymousConfig(t, []string{"a"}, servers.DialOption())
			config.TLS = client
			conn := connect(t, newSource(t, config, time.Second), ttl)

			const seconds = 15
			require.ErrorContains(t, conn.read(seconds*time.Second), "expired")
			require.InDelta(t, 2.5, float64(handshakes.Load())/seconds, 0.6, "handshakes per second")
		})
	}
}
