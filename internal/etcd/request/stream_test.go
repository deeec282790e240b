package request

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// fakeWatch is an etcd that records the context of a watch stream, and fails to open it with err.
type fakeWatch struct {
	pb.Watch_WatchClient
	err    error
	opened context.Context
}

func (w *fakeWatch) Watch(ctx context.Context, _ ...grpc.CallOption) (pb.Watch_WatchClient, error) {
	w.opened = ctx
	return w, w.err
}

func (w *fakeWatch) Context() context.Context { return w.opened }

func TestOpen(t *testing.T) {
	errRejected := errors.New("rejected")
	canceled, cancel := context.WithCancel(t.Context())
	cancel()

	for _, c := range []struct {
		ctx       context.Context
		fail, err error
	}{
		{ctx: t.Context()},
		{ctx: t.Context(), fail: errRejected, err: errRejected},
		{ctx: canceled, err: context.Canceled},
	} {
		etcd := &fakeWatch{err: c.fail}
		m := connectToNothing(t).pick(t)

		s, err := open(c.ctx, t.Context(), m, etcd.Watch)
		require.ErrorIs(t, err, c.err)
		if err == nil {
			require.NoError(t, etcd.opened.Err())
			s.Cancel()
		}

		md, _ := metadata.FromOutgoingContext(etcd.opened)
		require.NotEmpty(t, md.Get(rpctypes.MetadataRequireLeaderKey), "etcd must close the stream if the member has no leader")
		require.Error(t, etcd.opened.Err(), "open leaked a stream")
	}
}

// A jammedConn blocks writes once it is jammed, and fails them when broken is closed.
type jammedConn struct {
	net.Conn
	jammed *atomic.Bool
	broken chan struct{}
}

func (c jammedConn) Write(p []byte) (int, error) {
	if c.jammed.Load() {
		<-c.broken
		c.Close()
	}
	return c.Conn.Write(p)
}

// If a connection breaks before a new stream has been sent, the stream fails, so that its owner can
// pick another member. gRPC must not hold on to it while it reconnects.
func TestOpen_NoTransparentRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		servers.Serve("a", newOpenCluster(t))

		var jammed atomic.Bool
		broken := make(chan struct{})
		dialer := grpc.WithContextDialer(func(ctx context.Context, endpoint string) (net.Conn, error) {
			if jammed.Load() {
				<-ctx.Done()
				return nil, ctx.Err()
			}
			raw, err := servers.dial(ctx, endpoint)
			return jammedConn{Conn: raw, jammed: &jammed, broken: broken}, err
		})
		conn := logIn(t, ttl, []string{"a"}, dialer)
		require.NoError(t, conn.read(time.Second))
		synctest.Wait()

		jammed.Store(true)
		require.Error(t, conn.read(ms)) // occupies gRPC's writer
		s, err := conn.pick(t).OpenWatches(t.Context())
		require.NoError(t, err)
		defer s.Cancel()

		close(broken)
		synctest.Wait()

		began := time.Now()
		_, err = s.Client.Recv()
		require.Error(t, err)
		require.Zero(t, time.Since(began))
	})
}

// After a busy period, etcd sends many events in one response, which can exceed gRPC's default
// limit of 4 MiB.
func TestOpenWatches_LargeResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		servers := NewServers(t)
		cluster := NewCluster(t, memetcd.Config{Members: 2})
		servers.Serve("a", cluster)
		conn := logInTo(t, servers)

		for range 5 {
			put := &pb.PutRequest{Key: []byte("key"), Value: make([]byte, 1<<20)}
			op := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
			_, err := cluster.Leader().Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{op}})
			require.NoError(t, err)
		}

		s, err := conn.pick(t).OpenWatches(t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		create := &pb.WatchCreateRequest{Key: []byte("key"), StartRevision: 1}
		err = s.Client.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		require.NoError(t, err)
		_, err = s.Client.Recv() // confirms the watch
		require.NoError(t, err)

		resp, err := s.Client.Recv()
		require.NoError(t, err)
		require.Len(t, resp.Events, 5)
	})
}
