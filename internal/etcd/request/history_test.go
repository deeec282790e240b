package request

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

func TestObserve_RejectsADeposedLeader(t *testing.T) {
	var conn Conn
	for _, c := range []struct {
		term uint64
		want error
	}{{3, nil}, {3, nil}, {2, ErrStaleLeader}, {5, nil}, {3, ErrStaleLeader}, {5, nil}} {
		require.Equal(t, c.want, conn.Observe(&pb.ResponseHeader{RaftTerm: c.term}))
	}
	require.Equal(t, ErrStaleLeader, conn.Observe(nil))
}

func TestObserveQuorum_LowersTheTermOnlyAfterARestore(t *testing.T) {
	for _, c := range []struct {
		name                            string
		before, current, response, want uint64
	}{
		{"new leader", 5, 5, 6, 6},
		{"restored cluster", 5, 5, 2, 2},
		{"late response", 5, 6, 5, 6},
		{"late response from a restored cluster", 5, 3, 2, 3},
	} {
		t.Run(c.name, func(t *testing.T) {
			conn := Conn{history: history{term: c.current}}
			require.NoError(t, conn.ObserveQuorum(Moment{conn: &conn, term: c.before}, &pb.ResponseHeader{RaftTerm: c.response}))
			require.Equal(t, c.want, conn.history.term)
		})
	}
}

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

// A manualConn is a Conn to a [manualEtcd]. It collects the errors passed to OnDataLost.
type manualConn struct {
	*Conn
	t    *testing.T
	etcd manualEtcd
	lost []error
}

func newManualConn(t *testing.T) *manualConn {
	c := &manualConn{Conn: newConn(t), t: t, etcd: manualEtcd{requests: make(chan chan int64)}}
	c.Use(c.etcd, c.etcd, nil)
	c.OnDataLost = func(err error) { c.lost = append(c.lost, err) }
	return c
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
	resp, _ := c.Lease.LeaseGrant(c.t.Context(), &pb.LeaseGrantRequest{})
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
		"read":               {func(c *manualConn) { c.KV.Txn(t.Context(), read(false)) }, true},
		"serializable read":  {func(c *manualConn) { c.KV.Txn(t.Context(), read(true)) }, false},
		"empty transaction":  {func(c *manualConn) { c.KV.Txn(t.Context(), &pb.TxnRequest{}) }, false},
		"nested transaction": {func(c *manualConn) { c.KV.Txn(t.Context(), emptyTxn) }, true},
		"grant":              {(*manualConn).grant, true},
	} {
		t.Run(name, func(t *testing.T) {
			conn := newManualConn(t)
			conn.fastest = time.Minute // no request is overdue
			request := func() { c.request(conn) }
			conn.send(conn.grant)(100)
			conn.send(request)(100)
			require.Empty(t, conn.lost)
			conn.send(request)(99)
			if !c.proof {
				require.Empty(t, conn.lost)
				return
			}
			require.Len(t, conn.lost, 1)
			require.ErrorIs(t, conn.lost[0], ErrRolledBack)
			conn.send(conn.grant)(99)
			conn.send(conn.grant)(100)
			require.Len(t, conn.lost, 1)
			conn.send(conn.grant)(99)
			require.Len(t, conn.lost, 2, "a second rollback")
		})
	}
}

func TestConn_RejectsAStaleRead(t *testing.T) {
	conn := newManualConn(t)
	conn.send(conn.grant)(100)
	var err error
	read := func() { _, err = conn.KV.Txn(t.Context(), read(false)) }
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
	require.True(t, Classify(err).Transient)
	require.Empty(t, conn.lost)
	conn.send(read)(101)
	require.NoError(t, err)
	require.Empty(t, conn.lost)
	conn.send(conn.grant)(100)
	require.Len(t, conn.lost, 1, "the read showed that etcd had committed revision 101")
}

func TestConn_AcceptsResponsesOutOfOrder(t *testing.T) {
	conn := newManualConn(t)
	first, second := conn.send(conn.grant), conn.send(conn.grant)
	second(101)
	first(100)
	require.Empty(t, conn.lost)

	third, fourth := conn.send(conn.grant), conn.send(conn.grant)
	conn.send(conn.grant)(50)
	require.Len(t, conn.lost, 1)
	third(51)   // shows the same rollback
	fourth(102) // was committed before the rollback
	conn.send(conn.grant)(52)
	require.Len(t, conn.lost, 1)
}

func TestMoment_CommittedCountsUntilARollback(t *testing.T) {
	conn := newManualConn(t)
	m := conn.Now()
	m.Committed(100)
	m.Committed(90)
	conn.send(conn.grant)(99)
	require.Len(t, conn.lost, 1)
	m.Committed(200)
	conn.send(conn.grant)(99)
	require.Len(t, conn.lost, 1)
}

// unresponsiveEtcd counts transactions and never responds.
type unresponsiveEtcd struct {
	pb.KVClient
	txns atomic.Int64
}

func (s *unresponsiveEtcd) Txn(ctx context.Context, _ *pb.TxnRequest, _ ...grpc.CallOption) (*pb.TxnResponse, error) {
	s.txns.Add(1)
	<-ctx.Done()
	return nil, ctx.Err()
}

// A client may renew thousands of leases. Even if every response is stale, it sends only one check,
// and sends another only after the first has timed out.
func TestCheckHistory_OneRequestAtATime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conn, etcd := newConn(t), &unresponsiveEtcd{}
		defer conn.Close()
		conn.Use(etcd, nil, nil)
		conn.Now().Committed(100)
		for n := range 3 {
			for range 10 {
				conn.Now().CheckHistory(&pb.ResponseHeader{Revision: 100})
				conn.Now().CheckHistory(&pb.ResponseHeader{Revision: 99})
				synctest.Wait()
				require.EqualValues(t, n+1, etcd.txns.Load())
			}
			time.Sleep(historyCheckTimeout)
			synctest.Wait()
		}
	})
}
