package locker_test

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// The tests in this file pin down rare orders of events that look like bugs but break no guarantee.
// The rules in tests/simulation allow each of them, and refer to these tests as the reason.

// A txnHook runs in place of a client's transaction. It calls send to pass the transaction to etcd.
type txnHook func(ctx context.Context, txn *pb.TxnRequest, send func() error) error

// newHookedClient returns a client whose transactions go through hook.
func newHookedClient(t *testing.T, server *lockertest.Server, hook txnHook) locker.Client {
	t.Helper()
	intercept := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		send := func() error { return invoke(ctx, method, req, reply, cc, opts...) }
		if txn, ok := req.(*pb.TxnRequest); ok {
			return hook(ctx, txn, send)
		}
		return send()
	}
	config := server.Config()
	config.DialOptions = append(config.DialOptions, grpc.WithChainUnaryInterceptor(intercept))
	etcd, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { etcd.Close() })
	c, err := locker.NewFromClient(context.Background(), etcd, 15)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return c
}

// txnContains reports whether any branch of txn, however deeply nested, has a matching operation.
func txnContains(txn *pb.TxnRequest, match func(*pb.RequestOp) bool) bool {
	return slices.ContainsFunc(slices.Concat(txn.GetSuccess(), txn.GetFailure()), func(op *pb.RequestOp) bool {
		return match(op) || txnContains(op.GetRequestTxn(), match)
	})
}

func isPutOp(op *pb.RequestOp) bool    { return op.GetRequestPut() != nil }
func isDeleteOp(op *pb.RequestOp) bool { return op.GetRequestDeleteRange() != nil }

// A txnGate holds back matching transactions until it is opened. Keep it closed for much less than
// the client's timeout.
type txnGate struct {
	opened chan struct{}
	open   func()
	match  func(*pb.RequestOp) bool
}

func newTxnGate(match func(*pb.RequestOp) bool) txnGate {
	opened := make(chan struct{})
	return txnGate{opened, sync.OnceFunc(func() { close(opened) }), match}
}

func (g txnGate) hook(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
	if txnContains(txn, g.match) {
		select {
		case <-g.opened:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return send()
}

// requireKeyCount gives requests that are not held back 10 ms to finish, and then checks how many
// keys have the prefix.
func requireKeyCount(t *testing.T, server *lockertest.Server, prefix string, want int) {
	t.Helper()
	time.Sleep(10 * time.Millisecond)
	resp, err := server.Etcd().Get(t.Context(), prefix, clientv3.WithPrefix())
	require.NoError(t, err)
	require.Len(t, resp.Kvs, want, "keys under %s", prefix)
}

// If a request to join the queue times out, the client treats the entry it created as a leftover
// until it tries again. A slot that the client releases in that window skips the entry. Only the
// releasing client loses its turn: the other waiters are served in FIFO order.
func TestSemaphore_ReleaseSkipsOwnUnacknowledgedEntry(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		const queue = "s/.slots/.waiting/"
		var dropResponses atomic.Bool
		timedOut := make(chan struct{})
		timeOut := sync.OnceFunc(func() { close(timedOut) })
		handoff := newTxnGate(isPutOp)
		cleanup := newTxnGate(func(op *pb.RequestOp) bool { return isDeleteOp(op) && mentions(t, op, queue) })
		flaky := newHookedClient(t, server, func(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
			joins := txnContains(txn, func(op *pb.RequestOp) bool { return isPutOp(op) && mentions(t, op, queue) })
			switch {
			case joins && dropResponses.Load():
				send()
				<-ctx.Done()
				timeOut()
				return ctx.Err()
			case txnContains(txn, isPutOp) && txnContains(txn, isDeleteOp):
				return handoff.hook(ctx, txn, send)
			default: // keep the client from deleting the leftover before the handoff commits
				return cleanup.hook(ctx, txn, send)
			}
		}).Semaphore("s", 2)
		newSemaphore := func() locker.Semaphore { return server.NewClient().Semaphore("s", 2) }

		own, other := mustSlot(t, flaky, "own", 0), mustSlot(t, newSemaphore(), "other", 1)
		first := startSlot(t.Context(), newSemaphore(), "first")
		dropResponses.Store(true)
		skipped := startSlot(t.Context(), flaky, "skipped")
		third := startSlot(t.Context(), newSemaphore(), "third")
		requireKeyCount(t, server, queue, 3)

		// The release lists its successors right after the timeout. Before it commits, the first
		// waiter gets the other slot, which puts the unacknowledged entry first in line.
		<-timedOut
		synctest.Wait()
		released := start(own.Unlock)
		require.NoError(t, other.Unlock())
		handoff.open()
		require.NoError(t, <-released)
		cleanup.open()

		a, b := must(t, <-first), must(t, <-third)
		require.Equal(t, []int{1, 0}, []int{a.Slot, b.Slot})
		require.Less(t, a.Token, b.Token)
		atHandoff, err := server.Etcd().Get(t.Context(), queue, clientv3.WithPrefix(), clientv3.WithRev(b.Token))
		require.NoError(t, err)
		require.Len(t, atHandoff.Kvs, 1)
		require.Contains(t, string(atHandoff.Kvs[0].Value), "skipped")

		// The skipped call keeps waiting and gets the next slot.
		dropResponses.Store(false)
		require.NoError(t, a.Unlock())
		require.Equal(t, 1, must(t, <-skipped).Slot)
	})
}

// A call that doesn't wait can write its key before it finds the conflict, and that key blocks
// others until the call has deleted it. With slow deletes, one holder can therefore cause a chain
// of failed calls that continues after the holder has left.
func TestRWLock_RefusalsOutlastTheHolder(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		const door, readers = "rw/.rw/door", "rw/.rw/reader/"
		try := func(l locker.RWLock) <-chan locker.Report {
			return start(func() locker.Report { return l.Lock(t.Context(), "v") })
		}
		requireContended := func(r locker.Report) {
			t.Helper()
			require.NoError(t, r.Err)
			require.Equal(t, locker.Fail, r.Msg)
		}
		writerPut, writerDelete, readerDelete := newTxnGate(isPutOp), newTxnGate(isDeleteOp), newTxnGate(isDeleteOp)
		slowWriter := newHookedClient(t, server, func(ctx context.Context, txn *pb.TxnRequest, send func() error) error {
			return writerPut.hook(ctx, txn, func() error { return writerDelete.hook(ctx, txn, send) })
		})
		slowReader, lastWriter := newHookedClient(t, server, readerDelete.hook), server.NewClient().WriteLock("rw")

		// A reader acquires the lock between the writer's check for readers and its put.
		writing := try(slowWriter.WriteLock("rw"))
		holder := must(t, server.NewClient().ReadLock("rw").Lock(t.Context(), "holder"))
		writerPut.open()
		requireKeyCount(t, server, door, 1)
		require.NoError(t, holder.Unlock())
		requireKeyCount(t, server, readers, 0)

		// No one holds the lock from here on, but the writer's key blocks the next reader.
		reading := try(slowReader.ReadLock("rw"))
		requireKeyCount(t, server, readers, 1)
		writerDelete.open()
		requireContended(<-writing)
		requireKeyCount(t, server, door, 0)

		// That reader's key blocks a writer that overlaps neither the holder nor the first writer.
		requireContended(<-try(lastWriter))
		readerDelete.open()
		requireContended(<-reading)

		// The chain ends as soon as the failed calls have returned.
		must(t, <-try(lastWriter))
	})
}

// The readers of one client share a key, which the last of them deletes. If Close ends the last
// reader, Close deletes the key instead, so every reader's Unlock can return while the key exists.
func TestRWLock_CloseEndsLastReader(t *testing.T) {
	simulate(t, func(t *testing.T, server *lockertest.Server) {
		const readers = "rw/.rw/reader/"
		release := newTxnGate(isDeleteOp)
		c := newHookedClient(t, server, release.hook)
		first := must(t, c.ReadLock("rw").Lock(t.Context(), "first"))
		last := must(t, c.ReadLock("rw").Lock(t.Context(), "last"))
		require.NoError(t, first.Unlock())

		closed := start(c.Close)
		<-last.Done
		require.ErrorIs(t, last.Unlock(), locker.ErrClosed)
		requireKeyCount(t, server, readers, 1)
		require.Empty(t, closed, "Close returned before the key was deleted")

		release.open()
		require.NoError(t, <-closed)
		requireKeyCount(t, server, readers, 0)
		must(t, server.NewClient().WriteLock("rw").Lock(t.Context(), "writer"))
	})
}
