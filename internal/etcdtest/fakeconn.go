package etcdtest

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	etcddial "github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/memnet"
)

// FakeConn returns a Conn to three members, which is closed when the test finishes. If logsIn is
// true, the Conn has a password.
//
// The clients function returns the fake gRPC clients of a member. Members are numbered from 1, in
// the order of [member.Set.Routes]. A client that is nil fails every call as unimplemented.
func FakeConn(t testing.TB, logsIn bool, clients func(id uint64) member.Connection) *request.Conn {
	t.Helper()

	config := clientv3.Config{
		Endpoints:   []string{"a", "b", "c"},
		DialOptions: []grpc.DialOption{startEmptyServer(t), grpc.WithIdleTimeout(0)},
		Logger:      clientv3.NewCtxClient(t.Context()).GetLogger(), // discards everything
	}
	if logsIn {
		config.Username, config.Password = "user", "password"
	}
	source, err := etcddial.FromConfig(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}

	conn, err := request.NewConn(source, request.Config{
		TTL:        time.Minute,
		Timeout:    5 * time.Second,
		Log:        slog.New(slog.DiscardHandler),
		OnDataLost: func(error) {},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)

	for i, route := range conn.Routes() {
		id := uint64(i + 1)
		if !conn.Connected(t.Context(), route) {
			t.Fatalf("cannot connect to member %d", id)
		}

		fake := clients(id)
		replace(&route.KV, fake.KV)
		replace(&route.Lease, fake.Lease)
		replace(&route.Watch, fake.Watch)
		replace(&route.Auth, fake.Auth)
	}
	return conn
}

// startEmptyServer starts a gRPC server without services, because a route is used only while its
// gRPC connection is ready. It returns a dialer that connects to that server once per address.
func startEmptyServer(t testing.TB) grpc.DialOption {
	network := memnet.New()
	listener := network.Listen(memnet.AnyAddress)
	server := grpc.NewServer()

	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(listener) })
	t.Cleanup(func() {
		server.Stop()
		serving.Wait()
	})

	var dialed sync.Map
	return grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		_, again := dialed.LoadOrStore(address, true)
		if again {
			return nil, errors.New("a spare connection would bypass the fake clients")
		}
		return network.Dial(ctx, address)
	})
}

// replace sets *client to fake, unless fake is nil.
func replace[Client any](client *Client, fake Client) {
	if any(fake) != nil {
		*client = fake
	}
}

// PreferFirstMember makes the first member of a [FakeConn] seem much faster than the others, so
// that a message goes to another member only if the client has a reason to avoid the first.
func PreferFirstMember(conn *request.Conn) {
	const step = 100 * time.Millisecond // how much slower each member is than the previous one
	for i, route := range conn.Routes() {
		conn.Measure(route, time.Millisecond+time.Duration(i)*step)
	}
}

// Within returns a limit for a request that expires after d.
func Within(d time.Duration) retry.Limit {
	return retry.Limit{Ctx: context.Background(), Deadline: time.Now().Add(d)}
}
