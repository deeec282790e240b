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
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/test/bufconn"

	"github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A NAT has dropped the client's connections, but new ones get through.
func TestRoute_DeadConnections(t *testing.T) {
	for _, endpoints := range []string{"0 1 2", "balancer"} {
		withRig(t, endpoints, nil, func(t *testing.T, r *rig) {
			r.write(1, time.Second)
			r.deadUpTo.Store(r.dials.Load())
			require.Less(t, r.write(10, 5*time.Second), overdue+stall+tolerance+10*ms, endpoints)
			time.Sleep(time.Second)
			require.Contains(t, r.logged(), "replaced an unresponsive connection")
		})
	}
}

// A NAT has dropped the connection to the nearest member, and the others keep responding.
func TestRoute_OneDeadConnection(t *testing.T) {
	withRig(t, "0 1 2", func(r *rig) { r.setDelay(70 * ms); r.delay[1].Store(0) }, func(t *testing.T, r *rig) {
		r.write(10, time.Second)
		r.deadTo.Store(1)
		r.deadUpTo.Store(r.dials.Load())
		r.write(1, time.Second)
		time.Sleep(recheck + stall)
		require.Equal(t, ms, r.write(10, time.Second))
	})
}

// The only endpoint is a load balancer, and the member behind the client's connection is bad.
func TestRoute_BehindALoadBalancer(t *testing.T) {
	for what, fail := range map[string]func(m *memetcd.Member){
		"frozen":      (*memetcd.Member).Pause,
		"partitioned": func(m *memetcd.Member) { m.Isolate(true) },
	} {
		withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
			fail(r.cluster.Members()[1])
			require.Less(t, r.write(10, 5*time.Second), overdue+stall+tolerance+10*ms, what)
			require.Equal(t, ms, r.write(10, 5*time.Second), what)
		})
	}
}

// The first new connection through the load balancer reaches the bad member again.
func TestRoute_BalancerRepeatsTheBadMember(t *testing.T) {
	withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Pause()
		r.dials.Add(2)
		require.Less(t, r.write(1, 5*time.Second), overdue+stall+stall/2+tolerance+10*ms)
	})
}

// The only endpoint is a load balancer with a dead backend, which drops the client's SYN. The spare
// connections must continue after the first dial has timed out.
func TestRoute_BalancerWithADeadBackend(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		e.serve("a", e.openCluster().Leader())
		var dials atomic.Int64
		source, err := dial.FromConfig(t.Context(), dial.Complete(clientv3.Config{Endpoints: []string{"balancer"}, DialOptions: []grpc.DialOption{
			grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
				if dials.Add(1) <= 4 {
					syncutil.Sleep(ctx, 2*time.Second)
					return nil, context.DeadlineExceeded
				}
				l, _ := e.servers.Load("a")
				return l.(pipeListener).dial()
			}),
		}}, time.Second))
		require.NoError(t, err)
		require.NoError(t, connect(t, source, ttl).read(3500*ms))
	})
}

// Behind a load balancer, a member without an etcd leader rejects every stream, so nothing is ever
// overdue.
func TestRoute_RejectedBehindALoadBalancer(t *testing.T) {
	withRig(t, "balancer", nil, func(t *testing.T, r *rig) {
		r.cluster.Members()[1].Isolate(true)
		time.Sleep(memetcd.ElectionTime)
		s, err := r.pick(t).OpenRenewals(t.Context(), t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		_, err = s.Client.Recv()
		r.PrepareRetry(err)
		time.Sleep(stall + tolerance + 10*ms)
		require.Equal(t, ms, r.write(1, time.Second))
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

			listener := bufconn.Listen(1 << 16)
			leader := newEndpoints(t).openCluster().Leader()
			t.Cleanup(leader.Serve(listener, grpc.Creds(credentials.NewTLS(server))))
			dialer := grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return listener.DialContext(ctx) })
			config := clientv3.Config{Endpoints: []string{"a"}, TLS: client, DialOptions: []grpc.DialOption{dialer}}
			source, err := dial.FromConfig(t.Context(), dial.Complete(config, time.Second))
			require.NoError(t, err)

			const seconds = 15
			require.ErrorContains(t, connect(t, source, ttl).read(seconds*time.Second), "expired")
			require.InDelta(t, 2.5, float64(handshakes.Load())/seconds, 0.6, "handshakes per second")
		})
	}
}
