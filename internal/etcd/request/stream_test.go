package request

import (
	"context"
	"errors"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

type fakeStream struct{ ctx context.Context }

func (s fakeStream) Context() context.Context { return s.ctx }

func TestOpener_AvoidsAMember(t *testing.T) {
	errRejected := errors.New("refused")
	ended, end := context.WithCancel(t.Context())
	end()
	for _, c := range []struct {
		name    string
		members int
		chosen  []string // the members that gRPC picks, in order; "" rejects the stream
		ctx     context.Context
		want    string
		opened  int
		err     error
	}{
		{"another member on the first try", 3, []string{"b", "c"}, t.Context(), "b", 1, nil},
		{"the same member twice", 3, []string{"a", "a", "b"}, t.Context(), "b", 3, nil},
		{"always the same member", 3, []string{"a", "a", "a", "a", "a", "a"}, t.Context(), "a", 5, nil},
		{"only one member", 1, []string{"a", "a"}, t.Context(), "a", 1, nil},
		{"rejected", 3, []string{"a", ""}, t.Context(), "", 2, errRejected},
		{"context is done", 3, []string{"b"}, ended, "", 1, context.Canceled},
	} {
		t.Run(c.name, func(t *testing.T) {
			conn := newConn(t)
			conn.Members = func() int { return c.members }
			var opened []context.Context
			opener := Opener[fakeStream]{sharedLogin: sharedLogin[*Stream[fakeStream]]{conn: conn}, open: func(ctx context.Context) (fakeStream, error) {
				member := c.chosen[len(opened)]
				opened = append(opened, ctx)
				if member == "" {
					return fakeStream{}, errRejected
				}
				return fakeStream{peer.NewContext(ctx, &peer.Peer{Addr: &net.UnixAddr{Name: member}})}, nil
			}}
			s, err := opener.Open(c.ctx, t.Context(), "a")
			require.ErrorIs(t, err, c.err)
			require.Len(t, opened, c.opened)
			if err == nil {
				require.Equal(t, c.want, s.Member)
				require.NoError(t, s.Client.ctx.Err())
				s.Cancel()
			}
			for _, ctx := range opened {
				md, _ := metadata.FromOutgoingContext(ctx)
				require.NotEmpty(t, md.Get(rpctypes.MetadataRequireLeaderKey), "etcd must close the stream if the member has no leader")
				require.Error(t, ctx.Err(), "Open leaked a stream")
			}
		})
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
		opener := Opener[fakeStream]{sharedLogin: sharedLogin[*Stream[fakeStream]]{conn: conn}, open: func(ctx context.Context) (fakeStream, error) {
			time.Sleep(time.Second)
			ctx, end := context.WithCancel(ctx)
			opened = append(opened, end)
			if closeImmediately {
				end()
			}
			return fakeStream{ctx}, nil
		}}
		giveUp := func() {
			ctx, cancel := context.WithTimeout(t.Context(), time.Millisecond)
			defer cancel()
			_, err := opener.Open(ctx, t.Context(), "a")
			require.ErrorIs(t, err, context.DeadlineExceeded)
			time.Sleep(time.Minute)
			synctest.Wait() // the stream is now open
		}
		open := func() *Stream[fakeStream] {
			s, err := opener.Open(t.Context(), t.Context(), "a")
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

// An etcd client that logs in for each stream also avoids the unresponsive member.
func TestOpener_AvoidsAMemberDespiteTheLogin(t *testing.T) {
	conn := newConn(t)
	defer conn.Close()
	conn.Etcd.Username = "user"
	chosen := []string{"a", "b"}
	opener := Opener[fakeStream]{sharedLogin: sharedLogin[*Stream[fakeStream]]{conn: conn}, open: func(ctx context.Context) (fakeStream, error) {
		member := chosen[0]
		chosen = chosen[1:]
		return fakeStream{peer.NewContext(ctx, &peer.Peer{Addr: &net.UnixAddr{Name: member}})}, nil
	}}
	s, err := opener.Open(t.Context(), t.Context(), "a")
	require.NoError(t, err)
	defer s.Cancel()
	require.Equal(t, "b", s.Member)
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
		s, err := conn.Watches.Open(t.Context(), t.Context(), "")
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
