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

func (e manualEtcd) header() *pb.ResponseHeader {
	revision := make(chan int64)
	e.requests <- revision
	return &pb.ResponseHeader{Revision: <-revision}
}

// respond waits for the next request, and responds with the given revision.
func (e manualEtcd) respond(revision int64) {
	response := <-e.requests
	response <- revision
}

func (e manualEtcd) Txn(context.Context, *pb.TxnRequest, ...grpc.CallOption) (*pb.TxnResponse, error) {
	return &pb.TxnResponse{Header: e.header()}, nil
}

func (e manualEtcd) LeaseGrant(context.Context, *pb.LeaseGrantRequest, ...grpc.CallOption) (*pb.LeaseGrantResponse, error) {
	return &pb.LeaseGrantResponse{Header: e.header()}, nil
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
	return &manualConn{testConn: conn, t: t, etcd: etcd, member: conn.pick(t)}
}

// exchange sends a request, and responds to it and to any follow-up requests with the given
// revision. It blocks until the request has returned.
func (c *manualConn) exchange(request func(), revision int64) {
	done := make(chan struct{})
	go func() {
		defer close(done)
		request()
	}()

	c.etcd.respond(revision)
	for {
		select {
		case followUp := <-c.etcd.requests:
			followUp <- revision
		case <-done:
			return
		}
	}
}

// grant requests a lease, which goes through Raft.
func (c *manualConn) grant() {
	sent := c.Now()
	resp, _ := Call(c.t.Context(), c.member, c.member.Route.Lease.LeaseGrant, &pb.LeaseGrantRequest{})
	c.ObserveQuorum(sent, resp.Header)
}

type consistency int

const (
	linearizable consistency = iota
	serializable
)

func readTxn(level consistency) *pb.TxnRequest {
	r := &pb.RangeRequest{Key: []byte("key"), Serializable: level == serializable}
	return &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{RequestRange: r}}}}
}

func TestConn_ReportsALowerRevisionOfAQuorum(t *testing.T) {
	for name, c := range map[string]struct {
		request func(c *manualConn)
		proof   bool // a lower revision in its response proves a rollback
	}{
		"read":               {func(c *manualConn) { c.member.Txn(t.Context(), readTxn(linearizable)) }, true},
		"serializable read":  {func(c *manualConn) { c.member.Txn(t.Context(), readTxn(serializable)) }, false},
		"empty transaction":  {func(c *manualConn) { c.member.Txn(t.Context(), &pb.TxnRequest{}) }, false},
		"nested transaction": {func(c *manualConn) { c.member.Txn(t.Context(), emptyTxn) }, true},
		"grant":              {(*manualConn).grant, true},
	} {
		t.Run(name, func(t *testing.T) {
			conn := newManualConn(t)
			request := func() { c.request(conn) }
			conn.exchange(conn.grant, 100)
			conn.exchange(request, 100)
			require.Empty(t, conn.lost())

			conn.exchange(request, 99)
			if !c.proof {
				require.Empty(t, conn.lost())
				return
			}
			require.Len(t, conn.lost(), 1)
			require.ErrorIs(t, conn.lost()[0], failure.ErrRolledBack)

			// Each rollback is reported once.
			conn.exchange(conn.grant, 99)
			conn.exchange(conn.grant, 100)
			require.Len(t, conn.lost(), 1)

			conn.exchange(conn.grant, 99)
			require.Len(t, conn.lost(), 2, "a second rollback")
		})
	}
}

func TestConn_RejectsAStaleRead(t *testing.T) {
	conn := newManualConn(t)
	conn.exchange(conn.grant, 100)
	var err error
	read := func() { _, err = conn.member.Txn(t.Context(), readTxn(linearizable)) }

	done := make(chan struct{})
	go func() {
		defer close(done)
		read()
	}()
	conn.etcd.respond(99)
	conn.etcd.respond(100) // the second request goes through Raft
	<-done
	require.ErrorIs(t, err, errStaleRead)
	require.True(t, failure.Classify(err).Transient)
	require.Empty(t, conn.lost())

	conn.exchange(read, 101)
	require.NoError(t, err)
	require.Empty(t, conn.lost())

	conn.exchange(conn.grant, 100)
	require.Len(t, conn.lost(), 1, "the read showed that etcd had committed revision 101")
}

// A stale response that bypassed Raft makes the Conn find out whether etcd was rolled back.
func TestConn_ChecksAStaleResponse(t *testing.T) {
	for revision, rollbacks := range map[int64]int{99: 1, 100: 0} {
		synctest.Test(t, func(t *testing.T) {
			conn := newManualConn(t)
			conn.exchange(conn.grant, 100)

			conn.Now().CheckHistory(&pb.ResponseHeader{Revision: 99})
			conn.etcd.respond(revision)
			synctest.Wait()
			require.Len(t, conn.lost(), rollbacks)
		})
	}
}
