package request

import (
	"context"
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

type fakeStream struct{ ctx context.Context }

func (s fakeStream) Context() context.Context { return s.ctx }

func TestOpener_Open(t *testing.T) {
	errRejected := errors.New("refused")
	ended, end := context.WithCancel(t.Context())
	end()
	for _, c := range []struct {
		ctx       context.Context
		fail, err error
	}{{t.Context(), nil, nil}, {t.Context(), errRejected, errRejected}, {ended, nil, context.Canceled}} {
		var opened context.Context
		var opener Opener[fakeStream]
		opener.init(newConn(t), func(ctx context.Context, _ *Route) (fakeStream, error) {
			opened = ctx
			return fakeStream{ctx}, c.fail
		})
		s, err := opener.Open(c.ctx, t.Context())
		require.ErrorIs(t, err, c.err)
		if err == nil {
			require.NoError(t, opened.Err())
			s.Cancel()
		}
		md, _ := metadata.FromOutgoingContext(opened)
		require.NotEmpty(t, md.Get(rpctypes.MetadataRequireLeaderKey), "etcd must close the stream if the member has no leader")
		require.Error(t, opened.Err(), "Open leaked a stream")
	}
}

// When every stream costs a login, a stream whose caller has given up goes to the next caller,
// unless it has been closed meanwhile. No two callers get the same stream.
func TestOpener_OneLoginForEachStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn := newConn(t)
		defer conn.Close()
		conn.Etcd.Username = "user"
		var opened []context.CancelFunc // each closes one stream
		closeImmediately := false
		var opener Opener[fakeStream]
		opener.init(conn, func(ctx context.Context, _ *Route) (fakeStream, error) {
			time.Sleep(time.Second)
			ctx, end := context.WithCancel(ctx)
			opened = append(opened, end)
			if closeImmediately {
				end()
			}
			return fakeStream{ctx}, nil
		})
		giveUp := func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()
			_, err := opener.Open(ctx, t.Context())
			require.ErrorIs(t, err, context.DeadlineExceeded)
			time.Sleep(time.Minute)
			synctest.Wait() // the stream is now open
		}
		open := func() *Stream[fakeStream] {
			s, err := opener.Open(t.Context(), t.Context())
			require.NoError(t, err)
			return s
		}
		giveUp()
		first := open()
		require.Len(t, opened, 1)
		require.NoError(t, first.Client.ctx.Err())

		giveUp()
		opened[1]()
		require.NoError(t, open().Client.ctx.Err())
		require.Len(t, opened, 3)

		var all sync.WaitGroup
		got := make([]*Stream[fakeStream], 5)
		for i := range got {
			all.Go(func() { got[i] = open() })
		}
		all.Wait()
		require.Len(t, opened, 8)
		for _, s := range got {
			require.NoError(t, s.Client.ctx.Err())
			s.Cancel()
		}

		closeImmediately = true // as a member without an etcd leader does
		open()
		require.Len(t, opened, 9, "Open should return the closed stream, so that the caller backs off")
	})
}

// After a busy period, etcd sends many events in one response, which can exceed gRPC's default
// limit of 4 MiB.
func TestOpener_LargeResponses(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		e := newEndpoints(t)
		cluster := memetcd.New(memetcd.Config{Members: 2})
		defer cluster.Close()
		e.start("a", cluster)
		conn := e.newConn(ShareAuthToken)
		for range 5 {
			put := &pb.PutRequest{Key: []byte("key"), Value: make([]byte, 1<<20)}
			_, err := cluster.Leader().Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{RequestPut: put}}}})
			require.NoError(t, err)
		}
		s, err := conn.Watches.Open(t.Context(), t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		create := &pb.WatchCreateRequest{Key: []byte("key"), StartRevision: 1}
		require.NoError(t, s.Client.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}))
		_, err = s.Client.Recv()
		require.NoError(t, err)
		resp, err := s.Client.Recv()
		require.NoError(t, err)
		require.Len(t, resp.Events, 5)
	})
}
