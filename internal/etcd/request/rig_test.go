package request

import (
	"context"
	"log/slog"
	"net"
	"strings"
	"sync"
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
	"google.golang.org/grpc/test/bufconn"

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

// A rig is a Conn with real gRPC connections to three members. The endpoints "0", "1" and "2" lead
// to one member each, and "balancer" leads to each in turn.
type rig struct {
	*Conn
	t       *testing.T
	cluster *memetcd.Cluster
	stop    [3]func()
	delay   [3]atomic.Int64 // how long each member takes for a request, in nanoseconds
	log     strings.Builder // read it with logged
	etcd    *clientv3.Client
	used    atomic.Int64 // the member that got the most recent write

	rejection [3]atomic.Pointer[error] // if set, the member's endpoint returns it at once
	rejected  atomic.Int64             // how many requests got such an error

	writes, probes, canceled atomic.Int64 // as the members see them
	overloaded               atomic.Int64 // how many more requests the members reject as too many
	dials                    atomic.Int64
	open                     atomic.Int64 // the connections that the Conn uses
	deadUpTo                 atomic.Int64 // the connections up to this number deliver nothing
	deadTo                   atomic.Int64 // if positive, only this member's connections are dead
	connectTime              atomic.Int64 // how long a new connection takes, in nanoseconds
}

func withRig(t *testing.T, endpoints string, prepare func(*rig), test func(*testing.T, *rig)) {
	synctest.Test(t, func(t *testing.T) {
		r := &rig{t: t, cluster: memetcd.New(memetcd.Config{Members: 3})}
		defer r.cluster.Close()
		var listeners [3]*bufconn.Listener
		for i, m := range r.cluster.Members() {
			listeners[i] = bufconn.Listen(1 << 16)
			r.stop[i] = m.Serve(listeners[i], grpc.UnaryInterceptor(r.serve(i)))
			defer r.stop[i]()
		}
		if prepare != nil {
			prepare(r)
		}
		// Dial one at a time. bufconn creates timers that are already due, and Go 1.26's race
		// detector can crash if two goroutines in a bubble do that simultaneously.
		dialing := make(chan struct{}, 1)
		etcd, err := clientv3.New(clientv3.Config{
			Endpoints: strings.Fields(endpoints), Logger: clientv3.NewCtxClient(t.Context()).GetLogger(),
			DialOptions: []grpc.DialOption{grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				number := r.dials.Add(1)
				member := number % 3
				if address != "balancer" {
					member = int64(address[0] - '0')
				}
				syncutil.Sleep(ctx, time.Duration(r.connectTime.Load()))
				dialing <- struct{}{}
				raw, err := listeners[member].DialContext(ctx)
				<-dialing
				if err != nil {
					return nil, err
				}
				r.open.Add(1)
				return &rigConn{Conn: raw, rig: r, number: number, member: member}, nil
			})},
		})
		require.NoError(t, err)
		defer etcd.Close()
		synctest.Wait()
		if len(etcd.Endpoints()) > 1 { // otherwise, the Conn shares the etcd client's connection
			r.open.Store(0)
		}
		r.etcd = etcd
		r.Conn, err = NewConn(dial.FromClient(etcd), Config{
			TTL: 15 * time.Second, Timeout: 5 * time.Second, Log: slog.New(slog.NewTextHandler(&r.log, nil)), OnDataLost: func(error) {},
		})
		require.NoError(t, err)
		defer func() {
			r.Close()
			synctest.Wait()
			assert.LessOrEqual(t, int(r.open.Load()), 1, "connections left after Close")
		}()
		require.NoError(t, r.start())
		synctest.Wait()
		test(t, r)
	})
}

func (r *rig) serve(member int) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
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
		if syncutil.Sleep(ctx, ms+time.Duration(r.delay[member].Load())); ctx.Err() != nil {
			r.canceled.Add(1)
		}
		if r.overloaded.Add(-1) >= 0 {
			return nil, rpctypes.ErrGRPCRequestTooManyRequests
		}
		return serve(ctx, req)
	}
}

type rigConn struct {
	net.Conn
	rig            *rig
	number, member int64
	closing        sync.Once
}

func (c *rigConn) Write(p []byte) (int, error) {
	if to := c.rig.deadTo.Load(); c.number <= c.rig.deadUpTo.Load() && (to == 0 || to == c.member) {
		return len(p), nil
	}
	return c.Conn.Write(p)
}

func (c *rigConn) Close() error {
	c.closing.Do(func() { c.rig.open.Add(-1) })
	return c.Conn.Close()
}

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

func (r *rig) resent() int {
	_, resends := r.Stats()
	return int(resends)
}

// prefer makes the client's next requests go to a member, by having the others respond more slowly
// until it does.
func (r *rig) prefer(member int) {
	for i := range r.delay {
		if i != member {
			defer r.delay[i].Store(r.delay[i].Swap(int64(10 * ms)))
		}
	}
	for inARow := 0; inARow < 10; inARow++ {
		if r.write(1, time.Second); r.used.Load() != int64(member) {
			inARow = 0
		}
	}
	r.writes.Store(0)
}

func (r *rig) setDelay(d time.Duration) {
	for i := range r.delay {
		r.delay[i].Store(int64(d))
	}
}

func (r *rig) logged() string {
	synctest.Wait()
	return r.log.String()
}
