package request

import (
	"context"
	"maps"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/memnet"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// This file is etcd's side of the tests; for the client's side, see setup_test.go. Package
// request_test shares the exported names of both files.

// RootPassword is the password of the user that [AddRoot] adds.
const RootPassword = "secret"

// NewCluster returns an in-memory cluster that is closed when the test ends.
func NewCluster(t *testing.T, config memetcd.Config) *memetcd.Cluster {
	cluster := memetcd.New(config)
	t.Cleanup(cluster.Close)
	return cluster
}

// AddRoot adds the user root, who has all permissions.
func AddRoot(t *testing.T, cluster *memetcd.Cluster) {
	leader := cluster.Leader()
	_, err := leader.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: RootPassword})
	require.NoError(t, err)
	_, err = leader.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
}

// EnableAuth enables authentication in a cluster that has a root user.
func EnableAuth(t *testing.T, cluster *memetcd.Cluster) {
	_, err := cluster.Leader().AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	require.NoError(t, err)
}

// newOpenCluster returns a cluster of three members, without authentication.
func newOpenCluster(t *testing.T) *memetcd.Cluster {
	return NewCluster(t, memetcd.Config{Members: 3})
}

// newSecuredCluster returns a cluster of two members, with authentication enabled and a root user.
func newSecuredCluster(t *testing.T, id uint64) *memetcd.Cluster {
	cluster := NewCluster(t, memetcd.Config{ID: id, Members: 2})
	AddRoot(t, cluster)
	EnableAuth(t, cluster)
	return cluster
}

// newSecuredNetwork returns a cluster with authentication enabled and a root user, and a simulated
// network that connects to it. Unlike [Servers], that network has latency, and logins take time.
func newSecuredNetwork(t *testing.T, members int) (*memetcd.Cluster, *simnet.Network) {
	cluster := NewCluster(t, memetcd.Config{Members: members})
	t.Cleanup(func() { time.Sleep(time.Hour) }) // lets messages from closed clients drain
	AddRoot(t, cluster)
	EnableAuth(t, cluster)

	network := simnet.New(cluster, 1 /* seed */)
	network.Written = func(string, time.Time, *pb.TxnResponse) {}
	network.Granted = func(string, int64) {}
	network.TokenTime = 80 * ms
	return cluster, network
}

// Servers serves the members of any number of clusters at named endpoints, over in-memory gRPC
// connections. It is safe for concurrent use.
type Servers struct {
	network *memnet.Network
	options []grpc.ServerOption // for every server

	mu    sync.Mutex              // guards the fields below
	stops map[string]func()       // by endpoint, for the servers that are running
	open  map[*trackedConn]string // the endpoint of each connection that its client hasn't closed
}

// NewServers returns an empty set of servers. The options apply to all that it starts, and those
// that are still running when the test ends are stopped. Call it inside a synctest bubble.
func NewServers(t *testing.T, options ...grpc.ServerOption) *Servers {
	s := &Servers{
		network: memnet.New(),
		options: options,
		stops:   map[string]func(){},
		open:    map[*trackedConn]string{},
	}
	t.Cleanup(func() {
		for _, endpoint := range s.running() {
			s.Stop(endpoint)
		}
	})
	return s
}

// Serve serves the member of a cluster that the endpoint stands for: the first member at "a", the
// second at "b", and so on.
func (s *Servers) Serve(endpoint string, cluster *memetcd.Cluster) {
	s.ServeMember(endpoint, cluster.Members()[endpoint[0]-'a'])
}

// ServeMember serves any member at an endpoint where no server is running.
func (s *Servers) ServeMember(endpoint string, m *memetcd.Member, options ...grpc.ServerOption) {
	listener := s.network.Listen(endpoint)
	stop := m.Serve(listener, slices.Concat(s.options, options)...)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.stops[endpoint] = stop
}

// Stop stops the server that is running at an endpoint, and breaks its connections.
func (s *Servers) Stop(endpoint string) {
	s.mu.Lock()
	stop := s.stops[endpoint]
	delete(s.stops, endpoint)
	s.mu.Unlock()

	stop() // waits for the server's handlers, so s.mu must not be held
}

// running returns the endpoints at which a server is running, sorted.
func (s *Servers) running() []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Keys(s.stops))
}

// DialOption returns the option that connects a client to the servers.
func (s *Servers) DialOption() grpc.DialOption { return grpc.WithContextDialer(s.dial) }

// dial connects to an endpoint. To inject network faults, a test wraps it in another dialer.
func (s *Servers) dial(ctx context.Context, endpoint string) (net.Conn, error) {
	raw, err := s.network.Dial(ctx, endpoint)
	if err != nil {
		return nil, err
	}
	conn := &trackedConn{Conn: raw, servers: s}

	s.mu.Lock()
	defer s.mu.Unlock()
	s.open[conn] = endpoint
	return conn, nil
}

// Connections waits until the bubble is idle, and returns the endpoint of each open connection,
// sorted.
func (s *Servers) Connections() []string {
	synctest.Wait()

	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Sorted(maps.Values(s.open))
}

// A trackedConn is the client's end of a connection, which [Servers] lists until it is closed.
type trackedConn struct {
	net.Conn
	servers *Servers
}

func (c *trackedConn) Close() error {
	c.servers.mu.Lock()
	delete(c.servers.open, c)
	c.servers.mu.Unlock()

	return c.Conn.Close()
}
