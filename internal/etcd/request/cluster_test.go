package request

import (
	"context"
	"errors"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

func TestObserve_ASecondClusterEndsAllRequests(t *testing.T) {
	conn := newConn(t)
	require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}))
	require.NoError(t, conn.Usable())
	var reported []error
	conn.OnDataLost = func(err error) { reported = append(reported, err) }
	err := conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 7})
	require.ErrorIs(t, err, ErrTwoClusters)
	require.ErrorContains(t, err, "a and b")
	require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xc, RaftTerm: 7}), ErrTwoClusters)
	require.Equal(t, []error{err}, reported)
	r := Do(within(time.Second), conn, func(context.Context) (int, error) { t.Error("sent"); return 0, nil })
	require.ErrorIs(t, r.Err, ErrTwoClusters)
	require.False(t, r.Pending)
}

// An operator may replace the cluster by a backup. If etcd was down for a TTL, the client uses the
// new cluster.
func TestObserve_AnotherClusterAfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		var reported []error
		conn.OnDataLost = func(err error) { reported = append(reported, err) }
		sent := conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5, Revision: 100}))
		time.Sleep(conn.TTL + 1)
		sent = conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 50}))
		require.Len(t, reported, 1)
		require.ErrorIs(t, reported[0], ErrRolledBack)
		require.ErrorContains(t, reported[0], "from cluster a to b")
		sent = conn.Now()
		require.NoError(t, conn.ObserveQuorum(sent, &pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2, Revision: 51}))
		require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.Len(t, reported, 1)

		time.Sleep(conn.TTL)
		require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), ErrTwoClusters)
	})
}

// A pipeListener accepts connections within a bubble of synctest.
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

// endpoints are the servers that a client can connect to, by their names. A test may start and stop
// them.
type endpoints struct {
	t       *testing.T
	servers sync.Map // a pipeListener for each name
	stop    map[string]func()
	delay   time.Duration // of each connection
}

func newEndpoints(t *testing.T) *endpoints { return &endpoints{t: t, stop: map[string]func(){}} }

// newCluster returns a cluster with authentication, whose user is root.
func (e *endpoints) newCluster(id uint64) *memetcd.Cluster {
	cluster := memetcd.New(memetcd.Config{ID: id, Members: 2})
	e.t.Cleanup(cluster.Close)
	addRoot(e.t, cluster.Leader())
	return cluster
}

// start has a member of a cluster answer at an endpoint. Each endpoint has a member of its own.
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

// newConn returns a Conn of the user root that uses the endpoints a and b.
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

// Two clusters have the same user. Each one refuses the login tokens of the other, and no refusal
// has the ID of a cluster.
func TestDo_FindsASecondClusterThatRefusesTheToken(t *testing.T) {
	for what, interceptors := range map[string][]grpc.UnaryClientInterceptor{"ShareAuthToken": {ShareAuthToken}, "another configuration": nil} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				first, second := e.newCluster(0xa), e.newCluster(0xb)
				e.start("a", first)
				e.start("b", second)
				conn := e.newConn(interceptors...)
				require.ErrorIs(t, conn.start(), ErrTwoClusters, "before the first lease is used")

				e.end("b")
				e.start("b", first)
				conn = e.newConn(interceptors...)
				require.NoError(t, conn.read(time.Minute))
				require.NoError(t, conn.Usable())
				e.end("b")
				require.NoError(t, conn.read(time.Minute))
				e.start("b", second)
				for range 10 {
					time.Sleep(probeInterval)
					conn.read(time.Minute)
				}
				synctest.Wait()
				require.ErrorIs(t, conn.Usable(), ErrTwoClusters, "the second cluster has started later")
			})
		})
	}
}

// start grants a lease and verifies it, as a new client does.
func (c *Conn) start() error {
	limit := within(time.Minute)
	limit.HedgeLate = true
	r := Do(limit, c, func(ctx context.Context) (*pb.LeaseGrantResponse, error) {
		return c.Lease.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 10})
	})
	if r.Err != nil {
		return r.Err
	}
	return c.Verify(limit, r.Value.ID)
}

// openCluster returns a cluster without authentication.
func (e *endpoints) openCluster() *memetcd.Cluster {
	cluster := memetcd.New(memetcd.Config{Members: 3})
	e.t.Cleanup(cluster.Close)
	return cluster
}

// Clusters that were started with the same flags share an ID, and so do their members.
func TestVerify_FindsASecondClusterWithTheSameID(t *testing.T) {
	for _, member := range []int{0, 1} {
		synctest.Test(t, func(t *testing.T) {
			e := newEndpoints(t)
			e.start("a", e.openCluster())
			e.serve("b", e.openCluster().Members()[member])
			conn := e.newConn(ShareAuthToken)
			require.ErrorContains(t, conn.start(), "different etcd clusters that share the ID 1")
			for range 30 {
				conn.Settle()
				time.Sleep(time.Second)
			}
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		})
	}
}

// A miss proves nothing if the lease is new to the member, or no longer exists.
func TestVerify_MissWithinOneCluster(t *testing.T) {
	// Lookups 1 and 2 are the two probes. The member that misses the lease then sends 3 and 5, and
	// its witness sends 4.
	for what, misses := range map[string][]int64{"new lease": {1}, "etcd leader lagging": {1, 3}, "revoked lease": {1, 3, 4, 5}} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				cluster := e.openCluster()
				e.start("a", cluster)
				e.start("b", cluster)
				var lookups atomic.Int64
				conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					err := invoke(ctx, method, req, reply, cc, opts...)
					if resp, ok := reply.(*pb.LeaseTimeToLiveResponse); ok && err == nil && slices.Contains(misses, lookups.Add(1)) {
						resp.TTL = -1
						time.Sleep(ms)
					}
					return err
				}, ShareAuthToken)
				require.NoError(t, conn.start())
				require.Greater(t, lookups.Load(), int64(2))
			})
		})
	}
}

// However many leases a client starts with, it probes each member once.
func TestVerify_ProbesEachMemberOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := e.newCluster(0xa)
		e.start("a", cluster)
		e.start("b", cluster)
		var probes atomic.Int64
		conn := e.newConn(func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if _, ok := req.(*pb.LeaseTimeToLiveRequest); ok {
				probes.Add(1)
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		}, ShareAuthToken)
		var all sync.WaitGroup
		for range 20 {
			all.Go(func() { assert.NoError(t, conn.start()) })
		}
		all.Wait()
		require.Equal(t, int64(2), probes.Load())
	})
}

// An unresponsive member delays only the first lease, and its late response still counts.
func TestVerify_UnresponsiveMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster, frozen := e.newCluster(0xa), e.newCluster(0xb)
		e.start("a", cluster)
		conn := e.newConn(ShareAuthToken)
		e.start("b", frozen)
		frozen.Members()[1].Pause()
		for _, want := range []time.Duration{maxStart, 0} {
			began := time.Now()
			require.NoError(t, conn.Verify(within(time.Minute), 1))
			require.Equal(t, want, time.Since(began))
		}
		require.NoError(t, conn.read(time.Minute))
		frozen.Members()[1].Resume(0)
		time.Sleep(time.Second)
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
	})
}

// With grpc.WithBlock, dialing a member that is down never returns. That must not block Close.
func TestVerify_BlockingDialer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := e.newCluster(0xa)
		e.start("a", cluster)
		//lint:ignore SA1019 programs use it
		conn := e.newConnWith(grpc.WithBlock())
		cluster.ExpireTokens()
		began := time.Now()
		require.NoError(t, conn.start())
		require.LessOrEqual(t, time.Since(began), maxStart+youth)
		began = time.Now()
		conn.tokens.end()
		conn.tokens.running.Wait()
		require.Zero(t, time.Since(began))
	})
}

// One of the two clusters rejects every auth token. The client keeps rejecting both, and rarely
// logs in.
func TestSettle_TwoClustersCostFewLogins(t *testing.T) {
	for what, c := range map[string]struct {
		interceptors []grpc.UnaryClientInterceptor
		most         int64 // logins a minute
	}{"ShareAuthToken": {[]grpc.UnaryClientInterceptor{ShareAuthToken}, 0}, "another configuration": {nil, 4}} {
		t.Run(what, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				e := newEndpoints(t)
				e.start("a", e.newCluster(0xa))
				e.start("b", e.newCluster(0xb))
				var logins atomic.Int64
				conn := e.newConn(append(c.interceptors, func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					if login, _ := req.(*pb.AuthenticateRequest); login.GetName() != "" && ctx.Err() == nil {
						logins.Add(1)
					}
					return invoke(ctx, method, req, reply, cc, opts...)
				})...)
				require.ErrorIs(t, conn.start(), ErrTwoClusters)
				for range 2 {
					logins.Store(0)
					for range 60 {
						time.Sleep(time.Second)
						conn.Settle()
						require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
					}
				}
				require.LessOrEqual(t, logins.Load(), c.most)

				e.end("b")
				for range 45 {
					time.Sleep(time.Second)
					conn.Settle()
				}
				require.NoError(t, conn.Usable())
			})
		})
	}
}

// As long as the second cluster keeps responding, the countdown starts over.
func TestSettle_BothClustersRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		for range 30 {
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Second)
			conn.Settle()
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		}
	})
}

// After answers of two clusters, the client accepts one of them when the other one has not answered
// for a TTL, although the client has asked it all the time.
func TestSettle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		clusters := map[string]*memetcd.Cluster{"a": e.newCluster(0xa), "b": e.newCluster(0xb)}
		e.start("a", clusters["a"])
		conn := e.newConn(ShareAuthToken)
		var reported []error
		conn.OnDataLost = func(err error) { reported = append(reported, err) }
		settle := func(seconds int, names ...string) {
			for name, cluster := range clusters {
				switch runs := e.stop[name] != nil; {
				case runs && !slices.Contains(names, name):
					e.end(name)
				case !runs && slices.Contains(names, name):
					e.start(name, cluster)
				}
			}
			for range seconds {
				time.Sleep(time.Second)
				conn.Settle()
				synctest.Wait()
			}
		}
		settle(1, "a", "b")
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		settle(100, "a", "b")
		settle(8, "b") // the seconds in which it stops and starts count, too
		settle(100)
		settle(1, "b")
		settle(1, "a", "b")
		settle(10, "b")
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		require.Len(t, reported, 1)
		settle(2, "b")
		require.NoError(t, conn.Usable())
		require.Len(t, reported, 2)
		require.ErrorIs(t, reported[1], ErrRolledBack)
		require.NoError(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xb, RaftTerm: 2}))
		require.ErrorIs(t, conn.Observe(&pb.ResponseHeader{ClusterId: 0xa, RaftTerm: 5}), ErrTwoClusters)
	})
}

// The client accepts a cluster when the other one has been silent for a TTL, and not a second
// earlier.
func TestSettle_AfterATTL(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		answer := func(cluster uint64) { conn.Observe(&pb.ResponseHeader{ClusterId: cluster}) }
		answer(0xa)
		answer(0xb)
		time.Sleep(time.Second / 2)
		answer(0xa)
		answer(0xb)
		for range 10 {
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
			time.Sleep(time.Second)
			conn.Settle()
			answer(0xb)
		}
		require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		time.Sleep(time.Second)
		conn.Settle()
		require.NoError(t, conn.Usable())
	})
}

// Both clusters answer, but the process stands still for longer than a TTL. It has asked neither of
// them meanwhile.
func TestSettle_AfterAStandstill(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		conn.TTL = 10 * time.Second
		for range 10 {
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xa})
			conn.Observe(&pb.ResponseHeader{ClusterId: 0xb})
			time.Sleep(time.Minute)
			conn.Settle()
			require.ErrorIs(t, conn.Usable(), ErrTwoClusters)
		}
	})
}

// The client needs more than a second for a connection.
func TestSettle_FarFromEtcd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		e.delay = 1200 * time.Millisecond
		e.start("a", e.newCluster(0xa))
		conn := e.newConn(ShareAuthToken)
		require.NoError(t, conn.read(time.Minute))
		e.end("a")
		e.start("a", e.newCluster(0xb))
		require.ErrorIs(t, conn.read(time.Minute), ErrTwoClusters)
		for range 20 {
			time.Sleep(time.Second)
			conn.Settle()
		}
		require.NoError(t, conn.Usable())
	})
}
