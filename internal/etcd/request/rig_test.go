package request

import (
	"context"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// These are the waiting times of package member on a fast network, as its documentation says.
const (
	overdue   = 25 * ms
	tolerance = 100 * ms
	stall     = time.Second
	recheck   = 5 * time.Second
)

const rigMembers = 3

// A rig injects faults between a Conn and the [Servers] of three members, and counts the requests
// that arrive. The endpoints "0", "1" and "2" lead to one member each, and "balancer" leads to each
// in turn, starting with member 1.
type rig struct {
	*testConn
	t       *testing.T
	cluster *memetcd.Cluster
	servers *Servers

	etcd        *clientv3.Client // the program's
	unusedConns int              // how many connections it has that the Conn doesn't share

	// Faults of the members.
	delay      [rigMembers]atomic.Int64          // see [rig.setDelay]
	rejection  [rigMembers]atomic.Pointer[error] // if set, the endpoint returns it immediately
	overloaded atomic.Int64                      // how many more requests to reject as too many

	// Faults of the network.
	connectTime atomic.Int64 // how long a new connection takes, in nanoseconds
	deadUpTo    atomic.Int64 // the connections up to this number deliver nothing
	deadMember  atomic.Int64 // if positive, only this member's connections are dead

	// What has happened so far.
	dials                    atomic.Int64 // also the number of the newest connection
	writes, probes, canceled atomic.Int64 // as the members see them
	rejected                 atomic.Int64 // the requests that got an error from rejection
	used                     atomic.Int64 // the member that got the most recent write
}

// withRig runs a test in virtual time, with a Conn that has verified its first lease. The endpoints
// are separated by spaces.
func withRig(t *testing.T, endpoints string, test func(*testing.T, *rig)) {
	withPreparedRig(t, endpoints, func(*rig) {}, test)
}

// withPreparedRig is like [withRig], but calls prepare before the client connects.
func withPreparedRig(t *testing.T, endpoints string, prepare func(*rig), test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := newRig(t)
		prepare(r)

		r.connect(strings.Fields(endpoints))
		defer func() {
			r.close()
			// A connection that the Conn has shared with the etcd client stays open.
			assert.LessOrEqual(t, r.connections(), 1, "connections left after Close")
		}()
		require.NoError(t, r.start())
		synctest.Wait()

		test(t, r)
	})
}

// newRig returns a rig that has no client yet.
func newRig(t *testing.T) *rig {
	r := &rig{
		t:       t,
		cluster: NewCluster(t, memetcd.Config{Members: rigMembers}),
		servers: NewServers(t),
	}
	for i, m := range r.cluster.Members() {
		r.servers.ServeMember(strconv.Itoa(i), m, grpc.UnaryInterceptor(r.interceptor(i)))
	}
	return r
}

// connect creates the program's etcd client, and the Conn on top of it.
func (r *rig) connect(endpoints []string) {
	config := anonymousConfig(r.t, endpoints, grpc.WithContextDialer(r.dial), grpc.WithChainUnaryInterceptor(timeOutFirst))
	r.etcd = NewEtcdClient(r.t, config)

	etcdConns := r.servers.Connections()
	if len(endpoints) > 1 { // otherwise, the Conn shares the etcd client's connection
		r.unusedConns = len(etcdConns)
	}

	r.testConn = connect(r.t, dial.FromClient(r.etcd), 15*time.Second)
}

// timeOutFirst makes a request's deadline pass in the client before the server reports it, as the
// latency of a real network does. In virtual time, both happen at the same instant.
func timeOutFirst(
	ctx context.Context, method string, req, reply any,
	cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
) error {
	err := invoke(ctx, method, req, reply, cc, opts...)
	if deadline, ok := ctx.Deadline(); ok && err != nil && !time.Now().Before(deadline) {
		syncutil.Sleep(ctx, ms)
	}
	return err
}

// connections returns how many open connections the Conn uses.
func (r *rig) connections() int { return len(r.servers.Connections()) - r.unusedConns }

// interceptor returns the interceptor that counts a member's requests and applies its faults.
func (r *rig) interceptor(member int) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if err := r.rejection[member].Load(); err != nil {
			r.rejected.Add(1)
			return nil, *err
		}

		switch req.(type) {
		case *pb.TxnRequest:
			r.writes.Add(1)
			r.used.Store(int64(member))
		case *pb.RangeRequest:
			r.probes.Add(1)
		}

		syncutil.Sleep(ctx, ms+r.delayOf(member))
		if ctx.Err() != nil {
			r.canceled.Add(1)
		}

		rejectionsLeft := r.overloaded.Add(-1)
		if rejectionsLeft >= 0 {
			return nil, rpctypes.ErrGRPCRequestTooManyRequests
		}
		return handle(ctx, req)
	}
}

// dial adds the load balancer and the faults of the network to [Servers.dial].
func (r *rig) dial(ctx context.Context, endpoint string) (net.Conn, error) {
	number := r.dials.Add(1)
	member := int(number % rigMembers)
	if endpoint != "balancer" {
		member = int(endpoint[0] - '0')
	}

	syncutil.Sleep(ctx, time.Duration(r.connectTime.Load()))
	conn, err := r.servers.dial(ctx, strconv.Itoa(member))
	if err != nil {
		return nil, err
	}
	return &droppableConn{Conn: conn, rig: r, number: number, member: member}, nil
}

// A droppableConn silently discards the client's data after [rig.dropConnections].
type droppableConn struct {
	net.Conn
	rig    *rig
	number int64
	member int
}

func (c *droppableConn) Write(p []byte) (int, error) {
	deadMember := int(c.rig.deadMember.Load())
	affected := deadMember == 0 || deadMember == c.member
	if affected && c.number <= c.rig.deadUpTo.Load() {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

// dropConnections acts like a NAT that forgets the current connections. New ones get through.
func (r *rig) dropConnections() { r.deadUpTo.Store(r.dials.Load()) }

// stop stops a member's server.
func (r *rig) stop(member int) { r.servers.Stop(strconv.Itoa(member)) }

// setDelay sets how long a member takes for a request, beyond the millisecond that it always takes.
func (r *rig) setDelay(member int, delay time.Duration) { r.delay[member].Store(int64(delay)) }

func (r *rig) setAllDelays(delay time.Duration) {
	for member := range rigMembers {
		r.setDelay(member, delay)
	}
}

func (r *rig) delayOf(member int) time.Duration { return time.Duration(r.delay[member].Load()) }

// write sends n writes, one after the other, and returns how long the slowest took.
func (r *rig) write(n int, limit time.Duration) (slowest time.Duration) {
	r.t.Helper()
	for range n {
		began := time.Now()
		require.NoError(r.t, r.read(limit))
		slowest = max(slowest, time.Since(began))
	}
	return slowest
}

// prefer makes the client's next requests go to a member, by having the others respond more slowly
// until it does. It resets the count of writes.
func (r *rig) prefer(member int) {
	for other := range rigMembers {
		if other != member {
			original := r.delayOf(other)
			r.setDelay(other, 10*ms)
			defer r.setDelay(other, original)
		}
	}

	// One write proves nothing, because the client keeps measuring the other members.
	for inARow := 0; inARow < 10; inARow++ {
		r.write(1, time.Second)
		if r.used.Load() != int64(member) {
			inARow = 0
		}
	}
	r.writes.Store(0)
}
