package request

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/etcd/failure"
)

// manualEtcd is a fake etcd that blocks each request until the test supplies the response's
// revision.
type manualEtcd struct {
	pb.KVClient
	pb.LeaseClient
	requests chan chan int64
}

func (a manualEtcd) header() *pb.ResponseHeader {
	revision := make(chan int64)
	a.requests <- revision
	return &pb.ResponseHeader{Revision: <-revision}
}

func (a manualEtcd) Txn(context.Context, *pb.TxnRequest, ...grpc.CallOption) (*pb.TxnResponse, error) {
	return &pb.TxnResponse{Header: a.header()}, nil
}

func (a manualEtcd) LeaseGrant(context.Context, *pb.LeaseGrantRequest, ...grpc.CallOption) (*pb.LeaseGrantResponse, error) {
	return &pb.LeaseGrantResponse{Header: a.header()}, nil
}

// A manualConn is a Conn to a [manualEtcd].
type manualConn struct {
	*testConn
	t      *testing.T
	etcd   manualEtcd
	member Member
}

func newManualConn(t *testing.T) *manualConn {
	etcd := manualEtcd{requests: make(chan chan int64)}
	conn := connectToFakes(t, etcd, etcd)
	return &manualConn{conn, t, etcd, conn.pick(t)}
}

// send starts a request. The returned function responds to it, and to any follow-up requests, with
// the given revision, and blocks until the request has returned.
func (c *manualConn) send(request func()) (respond func(revision int64)) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		request()
	}()
	held := <-c.etcd.requests
	return func(revision int64) {
		held <- revision
		for {
			select {
			case more := <-c.etcd.requests:
				more <- revision
			case <-done:
				return
			}
		}
	}
}

// grant requests a lease, which goes through Raft.
func (c *manualConn) grant() {
	sent := c.Now()
	resp, _ := Call(c.t.Context(), c.member, c.member.Route.Lease.LeaseGrant, &pb.LeaseGrantRequest{})
	c.ObserveQuorum(sent, resp.Header)
}

func read(serializable bool) *pb.TxnRequest {
	r := &pb.RangeRequest{Key: []byte("key"), Serializable: serializable}
	return &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: r}}}}
}

func TestConn_ReportsALowerRevisionOfAQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		request func(c *manualConn)
		proof   bool
	}{
		"read":               {func(c *manualConn) { c.member.Txn(t.Context(), read(false)) }, true},
		"serializable read":  {func(c *manualConn) { c.member.Txn(t.Context(), read(true)) }, false},
		"empty transaction":  {func(c *manualConn) { c.member.Txn(t.Context(), &pb.TxnRequest{}) }, false},
		"nested transaction": {func(c *manualConn) { c.member.Txn(t.Context(), emptyTxn) }, true},
		"grant":              {(*manualConn).grant, true},
	} {
		t.Run(name, func(t *testing.T) {
			conn := newManualConn(t)
			request := func() { c.request(conn) }
			conn.send(conn.grant)(100)
			conn.send(request)(100)
			require.Empty(t, conn.lost())
			conn.send(request)(99)
			if !c.proof {
				require.Empty(t, conn.lost())
				return
			}
			require.Len(t, conn.lost(), 1)
			require.ErrorIs(t, conn.lost()[0], failure.ErrRolledBack)
			conn.send(conn.grant)(99)
			conn.send(conn.grant)(100)
			require.Len(t, conn.lost(), 1)
			conn.send(conn.grant)(99)
			require.Len(t, conn.lost(), 2, "a second rollback")
		})
	}
}

func TestConn_RejectsAStaleRead(t *testing.T) {
	conn := newManualConn(t)
	conn.send(conn.grant)(100)
	var err error
	read := func() { _, err = conn.member.Txn(t.Context(), read(false)) }
	done := make(chan struct{})
	go func() {
		defer close(done)
		read()
	}()
	for _, revision := range []int64{99, 100} { // the second request goes through Raft
		(<-conn.etcd.requests) <- revision
	}
	<-done
	require.ErrorIs(t, err, errStaleRead)
	require.True(t, failure.Classify(err).Transient)
	require.Empty(t, conn.lost())
	conn.send(read)(101)
	require.NoError(t, err)
	require.Empty(t, conn.lost())
	conn.send(conn.grant)(100)
	require.Len(t, conn.lost(), 1, "the read showed that etcd had committed revision 101")
}

// A stale response that bypassed Raft makes the Conn find out whether etcd was rolled back.
func TestConn_ChecksAStaleResponse(t *testing.T) {
	for revision, rollbacks := range map[int64]int{99: 1, 100: 0} {
		synctest.Test(t, func(t *testing.T) {
			conn := newManualConn(t)
			conn.send(conn.grant)(100)
			conn.Now().CheckHistory(&pb.ResponseHeader{Revision: 99})
			(<-conn.etcd.requests) <- revision
			synctest.Wait()
			require.Len(t, conn.lost(), rollbacks)
		})
	}
}
