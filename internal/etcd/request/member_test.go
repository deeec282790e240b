package request

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker/internal/etcd/dial"
)

// cancelingProxy fails the first transaction with the given code, as a proxy might after etcd has
// applied it.
type cancelingProxy struct {
	pb.UnimplementedKVServer
	code codes.Code
	txns atomic.Int64
}

func (p *cancelingProxy) Txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
	attempt := p.txns.Add(1)
	if attempt == 1 && p.code != codes.OK {
		return nil, status.Error(p.code, "upstream")
	}
	return &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 1}}, nil
}

// clientv3 silently resends some transactions, which must show up in Result.Pending.
func TestDo_ReportsATransactionThatClientv3HasResent(t *testing.T) {
	for code, pending := range map[codes.Code]bool{
		codes.Canceled:         true,
		codes.DeadlineExceeded: true,
		codes.Unavailable:      true,
		codes.OK:               false,
	} {
		t.Run(code.String(), func(t *testing.T) {
			server := grpc.NewServer()
			pb.RegisterKVServer(server, &cancelingProxy{code: code})
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			go server.Serve(listener)
			defer server.Stop()

			cli, err := clientv3.New(anonymousConfig(t, []string{listener.Addr().String()}))
			require.NoError(t, err)
			defer cli.Close()

			c := connect(t, dial.FromClient(cli), ttl)
			for range 10 { // no request is overdue
				c.RecordLatency(time.Minute, time.Minute)
			}
			c.Responded()

			r := c.txn(within(10*time.Second), &pb.TxnRequest{})
			require.NoError(t, r.Err)
			require.Equal(t, pending, r.Pending)
		})
	}
}

// The user may read only its own keys. A probe reads one of those, so that it learns the Raft term.
func TestProbe_ReadsAKeyOfTheClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, network := newSecuredNetwork(t, 3)
		probed := make(chan string, 100)
		recordProbes := Intercept(func(rpc RPC) error {
			if read, ok := rpc.Request.(*pb.RangeRequest); ok {
				probed <- string(read.Key)
			}
			return rpc.Send()
		})
		conn := logInOver(t, network, recordProbes, delayRequests[*pb.TxnRequest](time.Second))

		own := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte("locks/a")}}}
		group := &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: own}}}}
		require.NoError(t, conn.txn(within(time.Minute), group).Err)
		require.Equal(t, "locks/a", <-probed)
	})
}

// A denial reveals no Raft term, so the client looks for another key once etcd denies a probe.
func TestProbe_ForgetsADeniedKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, network := newSecuredNetwork(t, 3)
		var probed atomic.Value
		checkProbes := Intercept(func(rpc RPC) error {
			if read, ok := rpc.Request.(*pb.RangeRequest); ok {
				probed.Store(string(read.Key))
				if string(read.Key) == "denied" {
					return rpctypes.ErrGRPCPermissionDenied
				}
			}
			return rpc.Send()
		})
		conn := logInOver(t, network, checkProbes, delayRequests[*pb.TxnRequest](time.Second))

		for _, key := range []string{"denied", "allowed"} {
			txn := &pb.TxnRequest{Compare: []*pb.Compare{{Key: []byte(key)}}}
			require.NoError(t, conn.txn(within(time.Minute), txn).Err)
		}

		conn.probe(t.Context(), conn.pick(t).Route)
		require.Equal(t, "allowed", probed.Load())
	})
}
