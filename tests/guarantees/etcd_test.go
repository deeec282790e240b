package guarantees

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// lockAll calls Lock for all the names concurrently.
func lockAll(c locker.Client, names []string) map[string]locker.Report {
	reports := map[string]locker.Report{}
	var mu sync.Mutex // guards reports
	var running sync.WaitGroup

	for _, name := range names {
		running.Go(func() {
			r := c.Lock(name, "value", nil)

			mu.Lock()
			defer mu.Unlock()
			reports[name] = r
		})
	}
	running.Wait()
	return reports
}

// Concurrent acquisitions are batched into shared transactions, even if etcd allows only a few
// operations per transaction and denies access to one of the names.
func TestSharedTransactions(t *testing.T) {
	t.Parallel()
	endpoints := startWithUsers(t, map[string][]string{"user": {"ok/"}}, "--max-txn-ops=16")
	network := etcdtest.NewNetwork(t, endpoints)
	network.Delay(5 * time.Millisecond) // lets operations accumulate
	c := newClientFrom(t, configOf(network.Endpoints(), "user"), 60)

	names := []string{"denied"}
	for i := range 200 {
		names = append(names, fmt.Sprint("ok/", i))
	}

	for name, r := range lockAll(c, names) {
		if name == "denied" {
			require.ErrorIs(t, r.Err, rpctypes.ErrPermissionDenied)
		} else {
			require.NoError(t, r.Err)
		}
	}

	s := c.Stats()
	t.Logf("%d operations in %d transactions", s.Operations, s.Transactions)
	require.Less(t, s.Transactions, s.Operations)
}

// The response to a shared transaction includes the value of every lock in it, so it can exceed
// gRPC's default limit of 4 MiB.
func TestLargeResponse(t *testing.T) {
	t.Parallel()
	var largest atomic.Int64
	measure := func(ctx context.Context, method string, req, reply any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, req, reply, conn, opts...)
		if txn, ok := reply.(*pb.TxnResponse); ok {
			size := int64(proto.Size(txn))
			largest.Store(max(largest.Load(), size))
		}
		return err
	}
	config := locker.Config(machines, 5*time.Second)
	config.DialOptions = append(config.DialOptions, grpc.WithChainUnaryInterceptor(measure))

	c := newClientFrom(t, config, 60)
	holder := newClient(t, machines, 5, 60)
	var names []string
	for range 20 {
		name := etcdtest.NewName()
		names = append(names, name)
		r := holder.Lock(name, strings.Repeat("v", locker.MaxValue), nil)
		require.NoError(t, r.Err)
	}

	etcdtest.Eventually(t, "a response exceeds 4 MiB", func() bool {
		for _, r := range lockAll(c, names) {
			require.NoError(t, r.Err)
			require.Equal(t, locker.Fail, r.Msg)
		}
		return largest.Load() > 4<<20
	})
}
