package release

import (
	"context"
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

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/internal/keys"
	"github.com/PumpkinSeed/locker/lockertest"
)

// detach detaches the lock "doc" for an hour, and returns the lock as an operator reads it.
func detach(t *testing.T, server *lockertest.Server, operator *connect.Conn) state.Holder {
	t.Helper()
	_, err := server.NewClient().Lock("doc", "alice", nil).Detach(t.Context(), time.Hour)
	require.NoError(t, err)

	h, err := state.Lock(t.Context(), operator, "doc")
	require.NoError(t, err)
	return h
}

// interceptedClient returns a client whose unary requests pass through the interceptor before any
// other. The caller must close it.
func interceptedClient(t *testing.T, server *lockertest.Server, interceptor grpc.UnaryClientInterceptor) locker.Client {
	t.Helper()
	config := server.Config()
	config.DialOptions = append([]grpc.DialOption{grpc.WithChainUnaryInterceptor(interceptor)}, config.DialOptions...)

	client, err := locker.NewFromConfig(t.Context(), config, 60)
	require.NoError(t, err)
	return client
}

// A lock that changed hands after it was read is left alone, even if the new holder detached it
// too.
func TestDetached_NewHolder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		c := new(connect.Settings).NewConn(server.NewClient())
		old := detach(t, server, c)
		require.NoError(t, Detached(c, old))
		next := detach(t, server, c)

		err := Detached(c, old)
		require.Equal(t, exit.Busy, exit.StatusOf(err))
		require.EqualError(t, err, "doc was not released because its holder has changed")
		_, err = c.Locks.Extend(t.Context(), "doc", next.Token)
		require.NoError(t, err)

		server.Freeze()
		err = Detached(c, next)
		require.Equal(t, exit.Unreachable, exit.StatusOf(err), "an outage is not a new holder")
		server.Thaw()
	})
}

// The lock is released while etcd is out of space, although etcd rejects the handoff to its waiter.
func TestDetached_NoSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		c := new(connect.Settings).NewConn(server.NewClient())
		h := detach(t, server, c)
		waiter := server.NewClient()
		go waiter.LockWait(t.Context(), "doc", "bob", nil)
		synctest.Wait()
		queued, err := state.Lock(t.Context(), c, "doc")
		require.NoError(t, err)
		require.Len(t, queued.Waiters, 1)

		maintenance := pb.NewMaintenanceClient(server.Etcd().ActiveConnection())
		alarm := &pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE, Alarm: pb.AlarmType_NOSPACE}
		_, err = maintenance.Alarm(t.Context(), alarm)
		require.NoError(t, err)

		require.NoError(t, Detached(c, h))
		_, err = c.Locks.Extend(t.Context(), "doc", h.Token)
		require.ErrorIs(t, err, locker.ErrLost)
	})
}

// etcd applies the overwrite, but returns an error. The holder may not have noticed its loss yet,
// so the lock must stay held until the temporary lease expires.
//
// The test waits for nothing. It runs in real time because TakeAway installs signal handlers.
func TestTakeAway_OverwriteWithAnUnknownOutcome(t *testing.T) {
	server := lockertest.NewServer(t)
	require.NoError(t, server.NewClient().Lock("doc", "alice", nil).Err)

	failPuts := func(
		ctx context.Context, method string, req, reply any,
		cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, req, reply, cc, opts...)
		if isOverwrite(req) {
			return rpctypes.ErrGRPCNoSpace
		}
		return err
	}
	operator := interceptedClient(t, server, failPuts)
	defer operator.Close()

	c := new(connect.Settings).NewConn(operator)
	h, err := state.Lock(t.Context(), c, "doc")
	require.NoError(t, err)

	require.Error(t, TakeAway(c, []state.Holder{h}))

	resp, err := server.Etcd().Get(t.Context(), "doc")
	require.NoError(t, err)
	require.Len(t, resp.Kvs, 1, "the lock should still be held")
	require.Contains(t, string(resp.Kvs[0].Value), "locker release on ")
}

// addReaders has n clients acquire the read lock "doc", and returns them as an operator reads them.
func addReaders(t *testing.T, server *lockertest.Server, n int) []state.Holder {
	t.Helper()
	for range n {
		require.True(t, server.NewClient().ReadLock("doc").TryLock(t.Context(), "reader").Held())
	}

	c := new(connect.Settings).NewConn(server.NewClient())
	holders, _, err := state.HoldersOf(t.Context(), c, keys.Door("doc"))
	require.NoError(t, err)
	require.Len(t, holders, n)
	return holders
}

// isOverwrite reports whether a request is a transaction that starts with a put.
func isOverwrite(req any) bool {
	txn, _ := req.(*pb.TxnRequest)
	return len(txn.GetSuccess()) > 0 && txn.Success[0].GetRequestPut() != nil
}

// However many readers there are and however slow etcd is, each reader's key keeps writers out
// until that reader has stopped. etcd gets only one batch of overwrites at a time.
func TestEvictAll_ManyReadersOnASlowCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const maxWait = 3 * time.Second
		server := lockertest.NewServer(t)
		holders := addReaders(t, server, 6*batchSize+1)

		var inFlight atomic.Int64
		slow := func(
			ctx context.Context, method string, req, reply any,
			cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			if isOverwrite(req) {
				assert.LessOrEqual(t, inFlight.Add(1), int64(batchSize))
				defer inFlight.Add(-1)
			}
			time.Sleep(time.Second)
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		operator := interceptedClient(t, server, slow)
		defer operator.Close()

		events := server.Etcd().Watch(t.Context(), "doc/.rw/reader/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
		require.True(t, (<-events).Created)

		var evicting sync.WaitGroup
		defer evicting.Wait()
		evicting.Go(func() {
			_, err := evictAll(new(connect.Settings).NewConn(operator), holders, maxWait, func() {})
			assert.NoError(t, err)
		})

		overwrittenAt := map[string]time.Time{}
		for expired := 0; expired < len(holders) && !t.Failed(); {
			for _, event := range (<-events).Events {
				key := string(event.Kv.Key)
				if event.Type == clientv3.EventTypePut {
					overwrittenAt[key] = time.Now()
					continue
				}

				require.Contains(t, overwrittenAt, key)
				require.GreaterOrEqual(t, time.Since(overwrittenAt[key]), maxWait)
				expired++
			}
		}
	})
}

// Ctrl-C can cancel a release while it waits for its first lease, which is its first write, but not
// once a key may have changed.
func TestEvictAll_PointOfNoReturn(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		holders := addReaders(t, server, 1)

		var committed, grantedFirst atomic.Bool
		check := func(
			ctx context.Context, method string, req, reply any,
			cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			if grant, ok := req.(*pb.LeaseGrantRequest); ok && uint16(grant.ID) == keys.PlaceholderTag {
				grantedFirst.Store(!committed.Load())
			}
			if isOverwrite(req) {
				assert.True(t, committed.Load())
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		operator := interceptedClient(t, server, check)
		defer operator.Close()

		_, err := evictAll(new(connect.Settings).NewConn(operator), holders, time.Second, func() { committed.Store(true) })
		require.NoError(t, err)
		require.True(t, grantedFirst.Load())
	})
}

// Once etcd has denied a batch, it gets no further overwrites.
func TestEvictAll_StopsAtAnError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		holders := addReaders(t, server, 2*batchSize)

		var denied atomic.Int64
		deny := func(
			ctx context.Context, method string, req, reply any,
			cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
		) error {
			if isOverwrite(req) {
				denied.Add(1)
				return rpctypes.ErrGRPCPermissionDenied
			}
			return invoke(ctx, method, req, reply, cc, opts...)
		}
		operator := interceptedClient(t, server, deny)
		defer operator.Close()

		_, err := evictAll(new(connect.Settings).NewConn(operator), holders, time.Second, func() {})
		require.Equal(t, exit.NoPermission, exit.StatusOf(err))
		require.EqualValues(t, batchSize, denied.Load())
	})
}

// A release fails only if the holders of every batch have changed, and then leaves no lease behind.
func TestEvictAll_ChangedHolders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		holders := addReaders(t, server, 2*batchSize+1)
		c := new(connect.Settings).NewConn(server.NewClient())

		for _, h := range holders[1:] {
			server.Delete(h.Name)
		}
		_, err := evictAll(c, holders, time.Second, func() {})
		require.NoError(t, err, "the first reader was unchanged")

		before, err := server.Etcd().Leases(t.Context())
		require.NoError(t, err)

		_, err = evictAll(c, holders, time.Second, func() {})
		require.Equal(t, exit.Busy, exit.StatusOf(err))
		require.EqualError(t, err, "doc was not released because its holder has changed")

		after, err := server.Etcd().Leases(t.Context())
		require.NoError(t, err)
		require.ElementsMatch(t, before.Leases, after.Leases)
	})
}

// A key with a lease is somebody's lock, even if it has the name of a key in a job's record.
func TestJobRecord_SparesKeysWithALease(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		client := server.NewClient()
		_, err := client.Once(t.Context(), "job", "db-1", time.Now(), func(context.Context, int64) error { return nil })
		require.NoError(t, err)
		lease, err := server.Etcd().Grant(t.Context(), 60)
		require.NoError(t, err)
		_, err = server.Etcd().Put(t.Context(), keys.Status("job"), "held", clientv3.WithLease(lease.ID))
		require.NoError(t, err)

		c := new(connect.Settings).NewConn(client)
		tick, err := state.Lock(t.Context(), c, keys.Tick("job"))
		require.NoError(t, err)

		_, others, err := JobRecord(c, tick)
		require.NoError(t, err)
		require.Equal(t, []string{keys.Run("job")}, others)
	})
}
