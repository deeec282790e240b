package etcdtest

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	etcddial "github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/etcd/member"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// FakeConn returns a Conn to three members, which is closed when the test finishes. If logsIn is
// true, the Conn has a password.
//
// The clients function returns the fake gRPC clients of a member. Members are numbered from 1, in
// the order of [member.Set.Routes]. A client that is nil fails every call as unimplemented.
func FakeConn(t testing.TB, logsIn bool, clients func(id uint64) member.Connection) *request.Conn {
	t.Helper()
	// A route is used only while its gRPC connection is ready, which takes a server.
	listener, server := bufconn.Listen(1<<12), grpc.NewServer()
	var serving sync.WaitGroup
	serving.Go(func() { server.Serve(listener) })
	t.Cleanup(func() {
		server.Stop()
		serving.Wait()
	})
	var dialed sync.Map
	connect := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		if _, again := dialed.LoadOrStore(address, true); again {
			return nil, errors.New("a spare connection would bypass the fake clients")
		}
		return listener.DialContext(ctx)
	})
	config := clientv3.Config{
		Endpoints: []string{"a", "b", "c"}, DialOptions: []grpc.DialOption{connect, grpc.WithIdleTimeout(0)},
		Logger: clientv3.NewCtxClient(t.Context()).GetLogger(), // discards everything
	}
	if logsIn {
		config.Username, config.Password = "user", "password"
	}
	source, err := etcddial.FromConfig(t.Context(), config)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := request.NewConn(source, request.Config{
		TTL: time.Minute, Timeout: 5 * time.Second, Log: slog.New(slog.DiscardHandler), OnDataLost: func(error) {},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(conn.Close)
	for i, on := range conn.Routes() {
		if !conn.Connected(t.Context(), on) {
			t.Fatalf("cannot connect to member %d", i+1)
		}
		fake := clients(uint64(i + 1))
		replace(&on.KV, fake.KV)
		replace(&on.Lease, fake.Lease)
		replace(&on.Watch, fake.Watch)
		replace(&on.Auth, fake.Auth)
	}
	return conn
}

func replace[Client any](client *Client, fake Client) {
	if any(fake) != nil {
		*client = fake
	}
}

// PreferFirstMember makes the first member of a [FakeConn] seem much faster than the others, so
// that a message goes to another member only if the client has a reason to avoid the first.
func PreferFirstMember(conn *request.Conn) {
	for i, on := range conn.Routes() {
		conn.Measure(on, time.Millisecond+time.Duration(i)*100*time.Millisecond)
	}
}

// A ProbedKV is a fake KV client that responds to probes, and passes other calls to KVClient.
type ProbedKV struct {
	pb.KVClient
	Member, Term uint64 // for the response header

	// Latency defaults to a microsecond. If probes took no time, the scheduler would decide which
	// members seem overtaken at the moment of a resend.
	Latency time.Duration
}

// Range responds to a probe.
func (kv ProbedKV) Range(ctx context.Context, _ *pb.RangeRequest, _ ...grpc.CallOption) (*pb.RangeResponse, error) {
	if syncutil.Sleep(ctx, cmp.Or(kv.Latency, time.Microsecond)); ctx.Err() != nil {
		return nil, ctx.Err()
	}
	return &pb.RangeResponse{Header: &pb.ResponseHeader{MemberId: kv.Member, RaftTerm: kv.Term}}, nil
}
