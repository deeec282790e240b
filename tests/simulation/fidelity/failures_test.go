package fidelity

import (
	"context"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// A failing cluster has three members. The test talks only to one follower.
type failing struct {
	follower        *server
	isolateFollower func()
	replaceLeader   func() // freezes the etcd leader, after which the others elect a new one
}

// onBoth runs a test against a real cluster and an in-memory one.
func onBoth(t *testing.T, test func(*testing.T, failing)) {
	t.Parallel()

	t.Run("etcd", func(t *testing.T) {
		t.Parallel()
		c := etcdtest.New(t, etcdtest.Options{Partitions: true, Flags: Flags})
		leader, err := c.Leader()
		require.NoError(t, err)
		follower := (leader + 1) % 3

		test(t, failing{
			follower:        dial(t, "etcd", strings.TrimPrefix(c.Endpoints()[follower], "http://")),
			isolateFollower: func() { require.NoError(t, c.Isolate(follower)) },
			replaceLeader:   func() { require.NoError(t, c.Freeze(leader)) },
		})
	})

	t.Run("memory", func(t *testing.T) {
		t.Parallel()
		l, err := net.Listen("tcp", "127.0.0.1:0")
		require.NoError(t, err)
		c := memetcd.New(memetcd.Config{Members: 3})
		defer c.Close()
		follower := c.Members()[1]
		stop := follower.Serve(l)
		defer stop()

		test(t, failing{
			follower:        dial(t, "memory", l.Addr().String()),
			isolateFollower: func() { follower.Isolate(true) },
			replaceLeader: func() {
				c.Leader().Pause()
				time.AfterFunc(memetcd.ElectionTime, c.ElectLeader)
			},
		})
	})
}

var read = &pb.RangeRequest{Key: []byte("key")}

// A partitioned member rejects the requests that require a leader, ends such streams, and lets all
// other requests hang.
func TestRequireLeader(t *testing.T) {
	onBoth(t, func(t *testing.T, c failing) {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()

		required := clientv3.WithRequireLeader(ctx)
		watches, err := c.follower.watches.Watch(required)
		require.NoError(t, err)
		err = watches.Send(createWatch(&pb.WatchCreateRequest{Key: read.Key}))
		require.NoError(t, err)
		_, err = watches.Recv()
		require.NoError(t, err)

		c.isolateFollower()
		_, err = watches.Recv()
		require.Equal(t, text(rpctypes.ErrGRPCNoLeader), text(err))

		_, err = c.follower.kv.Range(required, read)
		require.Equal(t, text(rpctypes.ErrGRPCNoLeader), text(err))
		_, err = c.follower.keepAlive(required, &pb.LeaseKeepAliveRequest{ID: 1})
		require.Error(t, err)

		brief, cancel := context.WithTimeout(ctx, 500*time.Millisecond)
		defer cancel()
		_, err = c.follower.kv.Range(brief, read)
		require.Equal(t, codes.DeadlineExceeded, status.Code(err))
	})
}

// A follower gets a write and a linearizable read while the etcd leader is frozen. Once there is a
// new leader, it has the read retried, but the write is lost.
func TestElection(t *testing.T) {
	onBoth(t, func(t *testing.T, c failing) {
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		_, err := c.follower.kv.Range(ctx, read)
		require.NoError(t, err)

		c.replaceLeader()
		written := make(chan error, 1)
		go func() {
			_, err := c.follower.kv.Put(ctx, &pb.PutRequest{Key: read.Key})
			written <- err
		}()
		_, err = c.follower.kv.Range(ctx, read)
		require.Equal(t, text(rpctypes.ErrGRPCLeaderChanged), text(err))
		require.ErrorContains(t, <-written, "etcdserver: request timed out")

		resp, err := c.follower.kv.Range(ctx, read)
		require.NoError(t, err)
		require.Empty(t, resp.Kvs)
	})
}
