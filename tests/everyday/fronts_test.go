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
	const turnTime = 700 * ms

	r := newRoute(nil, nil) // the valves are those of the next route
	began := time.Now()
	r.next = func() *route {
		turn := time.Since(began) / turnTime
		return c.members[turn%members].routes[subjects]
	}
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
	relayToNext := func(_ any, client grpc.ServerStream) error {
		counter := client.Context().Value(turnCounter{}).(*atomic.Int64)
		turn := counter.Add(1)
		return relay(client, backends[turn%members], &running)
	}
	server := grpc.NewServer(
		grpc.WaitForHandlers(true),
		grpc.StatsHandler(turnCounter{}),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: ms}),
		grpc.UnknownServiceHandler(relayToNext),
	)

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

	running.Go(func() { relayRequests(client, server) })
	return relayResponses(client, server)
}

func relayRequests(client grpc.ServerStream, server grpc.ClientStream) {
	defer server.CloseSend()

	m := new(emptypb.Empty)
	for {
		if err := client.RecvMsg(m); err != nil {
			return
		}
		if err := server.SendMsg(m); err != nil {
			return
		}
	}
}

func relayResponses(client grpc.ServerStream, server grpc.ClientStream) error {
	m := new(emptypb.Empty)
	for {
		err := server.RecvMsg(m)
		if err == io.EOF {
			return nil
		}
		if err != nil {
			return err
		}
		client.SendMsg(m) // a failure cancels the context of both streams
	}
}
