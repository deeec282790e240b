package memetcd

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/memnet"
)

// connect serves a member over gRPC and returns a connection to it. Both are closed when the test
// ends.
func connect(t *testing.T, m *Member) *grpc.ClientConn {
	network := memnet.New()
	stop := m.Serve(network.Listen(memnet.AnyAddress))
	t.Cleanup(stop)

	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())
	conn, err := grpc.NewClient("passthrough:///", plaintext, network.DialOption())
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return conn
}

func TestWatch_LagAndRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t)
		m, other := c.Members()[1], c.Members()[2]

		stream, err := pb.NewWatchClient(connect(t, m)).Watch(t.Context())
		require.NoError(t, err)
		create := &pb.WatchCreateRequest{Key: []byte("a"), WatchId: 1}
		err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		require.NoError(t, err)

		received := make(chan *pb.WatchResponse, 10)
		ended := make(chan error, 1)
		go func() {
			for {
				r, err := stream.Recv()
				if err != nil {
					ended <- err
					return
				}
				received <- r
			}
		}()
		require.True(t, (<-received).Created)

		backup := c.Snapshot()
		m.Lag(true)
		hold(t, other, "a")
		hold(t, other, "a")
		synctest.Wait()
		require.Empty(t, received, "the member has not applied the changes yet")

		m.Lag(false)
		events := (<-received).Events
		require.Len(t, events, 2)
		require.Less(t, events[0].Kv.ModRevision, events[1].Kv.ModRevision)

		c.Restore(backup)
		require.Equal(t, codes.Unavailable, status.Code(<-ended))
	})
}
