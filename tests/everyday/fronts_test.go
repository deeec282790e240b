package everyday

import (
	"context"
	"io"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/protobuf/types/known/emptypb"
)

// startBalancer returns a load balancer that passes each connection to one member. It moves on to
// the next member after a fixed time, so that a client's luck doesn't depend on other clients.
func startBalancer(_ *testing.T, c *virtualCluster) *route {
	r, began := newRoute(nil, nil), time.Now()
	r.next = func() *route { return c.members[time.Since(began)/(700*ms)%members].routes[subjects] }
	return r
}

// startProxy returns a gRPC proxy that passes each request or stream to the next member, as nginx
// and etcd's grpc-proxy do. Each connection has its own order, for the same reason as above.
func startProxy(t *testing.T, c *virtualCluster) *route {
	var backends [members]*grpc.ClientConn
	for i, m := range c.members {
		cc, err := grpc.NewClient("passthrough:///"+m.routes[subjects].address.String(),
			grpc.WithContextDialer(dialAddress), grpc.WithTransportCredentials(insecure.NewCredentials()))
		require.NoError(t, err)
		t.Cleanup(func() { cc.Close() })
		cc.Connect()
		backends[i] = cc
	}
	var running sync.WaitGroup
	server := grpc.NewServer(grpc.WaitForHandlers(true), grpc.StatsHandler(turnCounter{}), grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: ms}),
		grpc.UnknownServiceHandler(func(_ any, client grpc.ServerStream) error {
			turn := client.Context().Value(turnCounter{}).(*atomic.Int64)
			return relay(client, backends[turn.Add(1)%members], &running)
		}))
	r := newRoute(&c.networks[subjects], new(valve))
	listener := r.listen()
	running.Go(func() { server.Serve(listener) })
	t.Cleanup(func() {
		server.Stop()
		running.Wait()
	})
	return r
}

// A turnCounter adds a counter to the context of each connection.
type turnCounter struct{}

func (turnCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	turn := new(atomic.Int64)
	turn.Store(rand.Int64N(members))
	return context.WithValue(ctx, turnCounter{}, turn)
}

func (turnCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context { return ctx }
func (turnCounter) HandleConn(context.Context, stats.ConnStats)                     {}
func (turnCounter) HandleRPC(context.Context, stats.RPCStats)                       {}

// relay passes a stream's messages in both directions. An empty message keeps all fields as unknown
// ones, so it can carry any other.
func relay(client grpc.ServerStream, backend *grpc.ClientConn, running *sync.WaitGroup) error {
	method, _ := grpc.MethodFromServerStream(client)
	md, _ := metadata.FromIncomingContext(client.Context())
	ctx, cancel := context.WithCancel(metadata.NewOutgoingContext(client.Context(), md))
	defer cancel()
	server, err := backend.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method)
	if err != nil {
		return err
	}
	running.Go(func() {
		defer server.CloseSend()
		for m := new(emptypb.Empty); client.RecvMsg(m) == nil && server.SendMsg(m) == nil; {
		}
	})
	for m := new(emptypb.Empty); ; client.SendMsg(m) { // a failure cancels ctx
		if err := server.RecvMsg(m); err == io.EOF {
			return nil
		} else if err != nil {
			return err
		}
	}
}
