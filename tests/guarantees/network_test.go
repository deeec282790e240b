package guarantees

import (
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/proxy/grpcproxy"
	"go.uber.org/zap"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// Every client acquires a lock within a second of the end of an outage. The outage is long enough
// for gRPC's backoff to grow: with the default settings, it would reconnect 13 s late.
func TestOutage(t *testing.T) {
	t.Parallel()
	const outage = 30 * time.Second
	for what, begin := range map[string]func(t *testing.T) (endpoints []string, fail, recover func()){
		"connections refused": func(t *testing.T) ([]string, func(), func()) {
			network := etcdtest.NewNetwork(t, machines)
			refuse := func() {
				network.Each((*etcdtest.Proxy).Refuse)
				network.Cut()
			}
			return network.Endpoints(), refuse, network.Heal
		},
		"unresponsive": func(t *testing.T) ([]string, func(), func()) {
			network := etcdtest.NewNetwork(t, machines)
			return network.Endpoints(), func() { network.Swallow() }, network.Heal
		},
		"members killed": func(t *testing.T) ([]string, func(), func()) {
			cluster := etcdtest.New(t, etcdtest.Options{Members: 3})
			kill := func() { require.NoError(t, cluster.Kill(0, 1, 2)) }
			restart := func() { require.NoError(t, cluster.Start(0, 1, 2)) }
			return cluster.Endpoints(), kill, restart
		},
	} {
		t.Run(what, func(t *testing.T) {
			t.Parallel()
			endpoints, fail, recover := begin(t)
			clients := map[string]locker.Client{
				"New":           newClient(t, endpoints, 1, 2),
				"NewFromClient": newClientFrom(t, clientv3.Config{Endpoints: endpoints, Logger: quiet}, 2),
			}

			fail()
			first := map[string]chan time.Time{}
			for kind, c := range clients {
				acquired := make(chan time.Time, 1)
				first[kind] = acquired
				go func() {
					name := etcdtest.NewName()
					for !c.Lock(name, "value", nil).Held() {
					}
					acquired <- time.Now()
				}()
			}

			time.Sleep(outage)
			began := time.Now()
			recover() // may return shortly after the members start responding
			back := time.Now()

			for kind, first := range first {
				got := etcdtest.Receive(t, first)
				t.Logf("%s: first lock %v after the outage", kind, got.Sub(back))
				assert.True(t, got.After(began), kind)
				assert.Less(t, got.Sub(back), time.Second, kind)
			}
		})
	}
}

// Behind a load balancer, a client has only one address to connect to. If its connection becomes
// unresponsive, the client opens a new one and keeps its locks.
func TestUnresponsiveConnection(t *testing.T) {
	t.Parallel()
	const ttl = 10
	address, link := startBalancer(t)
	c := newClient(t, []string{address}, 5, ttl)
	held := mustLock(t, c, etcdtest.NewName())

	link.SwallowOpen()
	stalled := time.Now()
	etcdtest.Eventually(t, "a lock is acquired", func() bool {
		return c.Lock(etcdtest.NewName(), "value", nil).Held()
	})
	took := time.Since(stalled)
	t.Logf("first lock after %v", took)
	require.Less(t, took, 6*time.Second)

	afterExpiry := stalled.Add((ttl + 2) * time.Second)
	select {
	case <-held.Done:
		require.Fail(t, "the lock was lost")
	case <-time.After(time.Until(afterExpiry)):
		require.NoError(t, held.Unlock())
	}
}

// startBalancer starts a TCP load balancer in front of one member. It returns the balancer's
// address, and the link that carries its connections.
func startBalancer(t *testing.T) (address string, link *etcdtest.Link) {
	t.Helper()
	balancer, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	link = etcdtest.NewLink(strings.TrimPrefix(machines[0], "http://"))

	accepting := make(chan struct{})
	go func() {
		defer close(accepting)
		for {
			conn, err := balancer.Accept()
			if err != nil {
				return
			}
			link.Serve(conn.(*net.TCPConn))
		}
	}()

	t.Cleanup(func() {
		balancer.Close()
		<-accepting
		link.Close()
	})
	return balancer.Addr().String(), link
}

// startProxy starts etcd's gRPC proxy, and returns its address.
func startProxy(t *testing.T) string {
	t.Helper()
	etcd := etcdtest.Connect(t, machines)
	kv, _ := grpcproxy.NewKvProxy(etcd)
	watches, watchesDone := grpcproxy.NewWatchProxy(t.Context(), zap.NewNop(), etcd)
	leases, leasesDone := grpcproxy.NewLeaseProxy(t.Context(), etcd)

	server := grpc.NewServer()
	pb.RegisterKVServer(server, kv)
	pb.RegisterWatchServer(server, watches)
	pb.RegisterLeaseServer(server, leases)
	pb.RegisterMaintenanceServer(server, grpcproxy.NewMaintenanceProxy(etcd))

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	go server.Serve(listener)
	t.Cleanup(func() { // runs after t.Context is canceled
		server.Stop()
		<-watchesDone
		<-leasesDone
	})
	return listener.Addr().String()
}

// Watches don't work through etcd's gRPC proxy, so the client falls back to polling.
func TestGRPCProxy(t *testing.T) {
	t.Parallel()
	direct := newClient(t, machines, 5, 15)
	proxied := newClient(t, []string{startProxy(t)}, 5, 6)
	name := etcdtest.NewName()
	values, stopWatch := startWatch(t, proxied, name)
	require.Equal(t, "", etcdtest.Receive(t, values))

	first := mustLock(t, direct, name)
	require.Equal(t, "value", etcdtest.Receive(t, values))
	turn := startWait(t, proxied, name)
	select {
	case r := <-turn:
		require.Fail(t, "two holders", "%+v", r)
	case <-time.After(2 * time.Second): // long enough for the client to poll twice
	}

	require.True(t, first.Held())
	require.NoError(t, first.Unlock())
	r := etcdtest.Receive(t, turn)
	require.NoError(t, r.Err)

	_, err := etcdtest.Connect(t, machines).Delete(t.Context(), name)
	require.NoError(t, err)
	etcdtest.Receive(t, r.Done)
	require.ErrorIs(t, r.Cause(), locker.ErrLost)
	require.Equal(t, "", etcdtest.Receive(t, values))
	stopWatch()
}
