package request

import (
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

const ms = time.Millisecond

func within(d time.Duration) Limit {
	return Limit{Ctx: context.Background(), Deadline: time.Now().Add(d)}
}

func newConn(t *testing.T) *Conn { return NewConn(clientv3.NewCtxClient(t.Context())) }

// never is a send function that hangs until its context is done.
func never[T any](ctx context.Context) (t T, err error) {
	<-ctx.Done()
	return t, ctx.Err()
}

// read sends a harmless request that needs a valid auth token.
func (c *Conn) read(limit time.Duration) error {
	return Do(within(limit), c, func(ctx context.Context) (*pb.TxnResponse, error) { return c.KV.Txn(ctx, emptyTxn) }).Err
}

// start grants a lease and verifies it, as a new client does.
func (c *Conn) start() error {
	limit := within(time.Minute)
	r := Do(limit, c, func(ctx context.Context) (*pb.LeaseGrantResponse, error) {
		return c.Lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 10})
	})
	if r.Err != nil {
		return r.Err
	}
	return c.Verify(limit, r.Value.ID)
}

// countSuccesses returns an interceptor that counts the successful requests of one type.
func countSuccesses[Request any](n *atomic.Int64) grpc.UnaryClientInterceptor {
	return func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		err := invoke(ctx, method, req, reply, cc, opts...)
		if _, ok := req.(Request); ok && err == nil {
			n.Add(1)
		}
		return err
	}
}

const password = "secret"

// addRoot adds the user root and enables authentication.
func addRoot(t *testing.T, leader *memetcd.Member) {
	_, err := leader.UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: password})
	require.NoError(t, err)
	_, err = leader.UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	_, err = leader.AuthEnable(t.Context(), &pb.AuthEnableRequest{})
	require.NoError(t, err)
}

// newSecuredNetwork returns a cluster with authentication enabled and a root user, and a simulated
// network that connects to it.
func newSecuredNetwork(t *testing.T, members int) (*memetcd.Cluster, *simnet.Network) {
	cluster := memetcd.New(memetcd.Config{Members: members})
	t.Cleanup(func() {
		time.Sleep(time.Hour) // lets messages from closed clients drain
		cluster.Close()
	})
	addRoot(t, cluster.Leader())
	network := simnet.New(cluster, 1)
	network.Written, network.Granted, network.TokenTime = func(string, time.Time, *pb.TxnResponse) {}, func(string, int64) {}, 80*ms
	return cluster, network
}

// newUserConn returns a Conn that is logged in as root. The interceptors in before run ahead of the
// simulated network.
func newUserConn(t *testing.T, network *simnet.Network, before ...grpc.UnaryClientInterceptor) *Conn {
	options := append([]grpc.DialOption{grpc.WithChainUnaryInterceptor(before...)}, network.Link("client", ms).DialOptions()...)
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"a", "b", "c"}, Username: "root", Password: password, DialTimeout: time.Minute, DialOptions: options,
		Logger: clientv3.NewCtxClient(t.Context()).GetLogger(),
	})
	require.NoError(t, err)
	conn := NewConn(etcd)
	conn.TTL = 10 * time.Second
	t.Cleanup(func() {
		conn.Close()
		etcd.Close()
	})
	return conn
}

// endpoints is a set of named servers that a client can connect to, and that a test can start and
// stop.
type endpoints struct {
	t       *testing.T
	servers sync.Map // name -> pipeListener
	stop    map[string]func()
	delay   time.Duration // how long it takes to connect
}

func newEndpoints(t *testing.T) *endpoints { return &endpoints{t: t, stop: map[string]func(){}} }

// newCluster returns a cluster with authentication enabled and a root user.
func (e *endpoints) newCluster(id uint64) *memetcd.Cluster {
	cluster := memetcd.New(memetcd.Config{ID: id, Members: 2})
	e.t.Cleanup(cluster.Close)
	addRoot(e.t, cluster.Leader())
	return cluster
}

// start serves a member of cluster at the named endpoint: the first member at "a", the second at
// "b".
func (e *endpoints) start(name string, cluster *memetcd.Cluster) {
	e.serve(name, cluster.Members()[name[0]-'a'])
}

func (e *endpoints) serve(name string, member *memetcd.Member) {
	l := pipeListener{conns: make(chan net.Conn)}
	l.closed, l.close = context.WithCancel(context.Background())
	e.stop[name] = member.Serve(l)
	e.servers.Store(name, l)
}

// end stops the server at an endpoint.
func (e *endpoints) end(name string) {
	e.stop[name]()
	delete(e.stop, name)
}

// newConn returns a Conn that is logged in as root and uses the endpoints "a" and "b".
func (e *endpoints) newConn(interceptors ...grpc.UnaryClientInterceptor) *Conn {
	return e.newConnWith(grpc.WithChainUnaryInterceptor(interceptors...))
}

func (e *endpoints) newConnWith(option grpc.DialOption) *Conn {
	dial := func(ctx context.Context, name string) (net.Conn, error) {
		syncutil.Sleep(ctx, e.delay)
		if l, ok := e.servers.Load(name); ok {
			return l.(pipeListener).dial()
		}
		return nil, errors.New("connection refused")
	}
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"a", "b"}, Username: "root", Password: password, DialTimeout: time.Minute, Logger: clientv3.NewCtxClient(e.t.Context()).GetLogger(),
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial), option},
	})
	require.NoError(e.t, err)
	conn := NewConn(etcd)
	conn.TTL = 10 * time.Second
	e.t.Cleanup(func() {
		conn.Close()
		etcd.Close()
		for name := range e.stop {
			e.end(name)
		}
	})
	return conn
}

// openCluster returns a cluster without authentication.
func (e *endpoints) openCluster() *memetcd.Cluster {
	cluster := memetcd.New(memetcd.Config{Members: 3})
	e.t.Cleanup(cluster.Close)
	return cluster
}

// A pipeListener is an in-memory listener that works inside a synctest bubble.
type pipeListener struct {
	conns  chan net.Conn
	closed context.Context
	close  context.CancelFunc
}

func (l pipeListener) Accept() (net.Conn, error) {
	select {
	case c := <-l.conns:
		return c, nil
	case <-l.closed.Done():
		return nil, net.ErrClosed
	}
}

func (l pipeListener) Close() error   { l.close(); return nil }
func (l pipeListener) Addr() net.Addr { return &net.UnixAddr{} }

func (l pipeListener) dial() (net.Conn, error) {
	client, server := net.Pipe()
	select {
	case l.conns <- server:
		return client, nil
	case <-l.closed.Done():
		return nil, errors.New("connection refused")
	}
}
