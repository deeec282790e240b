package request

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// cancelingProxy fails the first transaction with the given code, as a proxy might after etcd has
// applied it.
type cancelingProxy struct {
	pb.UnimplementedKVServer
	code codes.Code
	txns atomic.Int64
}

func (p *cancelingProxy) Txn(context.Context, *pb.TxnRequest) (*pb.TxnResponse, error) {
	if p.txns.Add(1) == 1 && p.code != codes.OK {
		return nil, status.Error(p.code, "upstream")
	}
	return &pb.TxnResponse{Header: &pb.ResponseHeader{Revision: 1}}, nil
}

// clientv3 silently resends some transactions, which must show up in Result.Pending.
func TestDo_ReportsATransactionThatClientv3HasResent(t *testing.T) {
	for code, pending := range map[codes.Code]bool{codes.Canceled: true, codes.DeadlineExceeded: true, codes.Unavailable: true, codes.OK: false} {
		t.Run(code.String(), func(t *testing.T) {
			server := grpc.NewServer()
			pb.RegisterKVServer(server, &cancelingProxy{code: code})
			listener, err := net.Listen("tcp", "127.0.0.1:0")
			require.NoError(t, err)
			go server.Serve(listener)
			defer server.Stop()
			cli, err := clientv3.New(clientv3.Config{Endpoints: []string{listener.Addr().String()}, Logger: clientv3.NewCtxClient(t.Context()).GetLogger()})
			require.NoError(t, err)
			defer cli.Close()

			c := NewConn(cli)
			c.fastest = time.Minute // no request is overdue
			r := Do(within(10*time.Second), c, func(ctx context.Context) (*pb.TxnResponse, error) { return c.KV.Txn(ctx, &pb.TxnRequest{}) })
			require.NoError(t, r.Err)
			require.Equal(t, pending, r.Pending)
		})
	}
}
