package dial_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/PumpkinSeed/locker/internal/etcd/creds"
	"github.com/PumpkinSeed/locker/internal/etcd/dial"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/etcd/retry"
	"github.com/PumpkinSeed/locker/internal/etcdtest/certs"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/memnet"
)

// A server is an in-memory etcd to which every endpoint leads.
type server struct {
	cluster *memetcd.Cluster
	network *memnet.Network
	dials   atomic.Int64
}

// serve starts a server, which stops when the test ends.
func serve(t *testing.T, options ...grpc.ServerOption) *server {
	s := &server{cluster: memetcd.New(memetcd.Config{}), network: memnet.New()}
	t.Cleanup(s.cluster.Close)

	stop := s.cluster.Leader().Serve(s.network.Listen(memnet.AnyAddress), options...)
	t.Cleanup(stop)
	return s
}

// config returns a configuration that connects to the server, and counts its dials.
func (s *server) config(t *testing.T, endpoints ...string) clientv3.Config {
	return configWith(t, endpoints, func(ctx context.Context, address string) (net.Conn, error) {
		s.dials.Add(1)
		return s.network.Dial(ctx, address)
	})
}

func configWith(
	t *testing.T, endpoints []string, dialer func(context.Context, string) (net.Conn, error),
) clientv3.Config {
	return clientv3.Config{
		Endpoints:   endpoints,
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dialer)},
		Logger:      clientv3.NewCtxClient(t.Context()).GetLogger(), // a no-op
	}
}

func newClient(t *testing.T, config clientv3.Config) *clientv3.Client {
	etcd, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { etcd.Close() })
	return etcd
}

func newConn(t *testing.T, source *dial.Source, log slog.Handler) *request.Conn {
	conn, err := request.NewConn(source, request.Config{
		TTL:        time.Minute,
		Timeout:    time.Minute,
		Log:        slog.New(log),
		OnDataLost: func(err error) { t.Error(err) },
	})
	require.NoError(t, err)
	t.Cleanup(conn.Close)

	_, err = conn.Start(t.Context())
	require.NoError(t, err)
	return conn
}

// grant requests a lease, and returns the connection that the request took.
func grant(t *testing.T, conn *request.Conn) *grpc.ClientConn {
	limit := retry.Limit{Ctx: t.Context(), Deadline: time.Now().Add(5 * time.Second)}
	r := request.Do(limit, conn, func(ctx context.Context, m request.Member) (*grpc.ClientConn, error) {
		_, err := request.Call(ctx, m, m.Route.Lease.LeaseGrant, &pb.LeaseGrantRequest{TTL: 10})
		return m.Route.GRPC, err
	})
	require.NoError(t, r.Err)
	return r.Value
}

// If this test fails with a new version of clientv3, NewFromClient still works, but its clients may
// lose their locks when a member fails.
func TestConfigOf(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		want := serve(t).config(t, "a")
		want.Username, want.Password = "user", "password"
		want.DialTimeout = time.Minute
		want.MaxCallSendMsgSize = 1 << 10

		got := dial.ConfigOf(newClient(t, want))
		require.NotNil(t, got, "clientv3 hides its configuration")
		require.Equal(t, want, *got)
	})
}

func TestConfigOf_StoredDifferently(t *testing.T) {
	type similar clientv3.Config
	require.Nil(t, dial.ConfigOf(&struct{ cfg *clientv3.Config }{cfg: &clientv3.Config{}}))
	require.Nil(t, dial.ConfigOf(&struct{ cfg similar }{cfg: similar{}}))
	require.Nil(t, dial.ConfigOf(&struct{}{}))
}

// If this test fails with a new version of gRPC, the consequence is the same as for TestConfigOf.
func TestTransportOf(t *testing.T) {
	require.True(t, dial.ReadsTransport(new(grpc.ClientConn)), "gRPC hides its transport credentials")

	type options struct {
		copts struct{ TransportCredentials string }
	}
	require.False(t, dial.ReadsTransport(&struct{}{}))
	require.False(t, dial.ReadsTransport(&struct{ dopts *options }{dopts: nil}))
	require.False(t, dial.ReadsTransport(&struct{ dopts options }{dopts: options{copts: struct{ TransportCredentials string }{}}}))
}

// locker opens its own connections, so it has to do for each setting what clientv3 would do. If a
// new version of clientv3 has another field, decide what newOpener does with it, and add it here.
func TestConfig_EveryFieldIsConsidered(t *testing.T) {
	considered := map[string]string{
		"Endpoints":             "one for each connection",
		"AutoSyncInterval":      "request.Conn does it, or follows the program's etcd client",
		"DialTimeout":           "limits the first login",
		"DialKeepAliveTime":     "passed on",
		"DialKeepAliveTimeout":  "passed on",
		"PermitWithoutStream":   "turned off",
		"MaxCallSendMsgSize":    "applies only to clientv3's own methods",
		"MaxCallRecvMsgSize":    "applies only to clientv3's own methods",
		"TLS":                   "becomes the transport credentials",
		"Username":              "login.Session logs in",
		"Password":              "login.Session logs in",
		"Token":                 "passed on, or shared with the program's etcd client",
		"RejectOldCluster":      "checked once, by clientv3",
		"DialOptions":           "passed on",
		"Context":               "becomes Source.Ctx; the connections outlive it, to release the locks",
		"Logger":                "passed on",
		"LogConfig":             "built once for all connections",
		"MaxUnaryRetries":       "package retry tries until the deadline instead",
		"BackoffWaitBetween":    "package retry has its own backoff",
		"BackoffJitterFraction": "package retry has its own backoff",
	}

	for field := range reflect.TypeFor[clientv3.Config]().Fields() {
		assert.NotEmpty(t, considered[field.Name], "what should locker do with Config.%s?", field.Name)
	}
}

// Without the configuration, a Conn shares the etcd client's connection and its logins.
func TestFromClient_UnreadableConfiguration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := serve(t)
		config := server.config(t, "a", "b")
		admin := newClient(t, config)
		_, err := admin.UserAdd(t.Context(), "root", "secret")
		require.NoError(t, err)
		_, err = admin.UserGrantRole(t.Context(), "root", "root")
		require.NoError(t, err)
		_, err = admin.AuthEnable(t.Context())
		require.NoError(t, err)

		config.Username, config.Password = "root", "secret"
		etcd := newClient(t, config)

		var log bytes.Buffer
		handler := slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelWarn})
		newConn(t, dial.FromClient(etcd), handler)
		require.Empty(t, log.String(), "the configuration is readable")

		conn := newConn(t, dial.FromOpaqueClient(etcd), handler)
		for range 3 {
			require.Same(t, etcd.ActiveConnection(), grant(t, conn))
			time.Sleep(time.Minute)
			server.cluster.ExpireTokens()
		}

		// A stream also works although the auth token has expired.
		m, err := conn.Member(t.Context(), nil /* tried */)
		require.NoError(t, err)
		s, err := m.OpenWatches(t.Context())
		require.NoError(t, err)
		defer s.Cancel()
		create := &pb.WatchCreateRequest{Key: []byte("key")}
		err = s.Client.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}})
		require.NoError(t, err)
		resp, err := s.Client.Recv()
		require.NoError(t, err)
		require.False(t, resp.Canceled, resp.CancelReason)

		require.Equal(t, 1, strings.Count(log.String(), "\n"), log.String())
		require.Contains(t, log.String(), "use NewFromConfig")
	})
}

// With one endpoint and no password, a second connection would gain nothing. With two endpoints,
// the program's connection no longer leads to a known member.
func TestFromClient_SharesTheConnectionToASingleEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := serve(t)
		etcd := newClient(t, server.config(t, "a"))
		conn := newConn(t, dial.FromClient(etcd), slog.DiscardHandler)

		require.Same(t, etcd.ActiveConnection(), grant(t, conn))
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, server.dials.Load())

		etcd.SetEndpoints("a", "b")
		time.Sleep(time.Minute)
		require.Len(t, conn.Routes(), 2)
		for _, route := range conn.Routes() {
			require.NotSame(t, etcd.ActiveConnection(), route.GRPC)
		}
		require.NotSame(t, etcd.ActiveConnection(), grant(t, conn))

		_, err := etcd.Put(t.Context(), "key", "value")
		require.NoError(t, err, "the program's connection must stay open")
	})
}

func TestFromClient_ForgetsAClosedClient(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := serve(t).config(t, "a")
		config.Username, config.Password = "user", "password"
		etcd := newClient(t, config)
		dial.FromClient(etcd)
		require.True(t, dial.HasLogin(etcd))

		etcd.Close()
		synctest.Wait()
		require.False(t, dial.HasLogin(etcd))
	})
}

// clientv3 decides by the first endpoint whether all of its connections use TLS. A connection to a
// single endpoint must do the same, even after that endpoint has replaced the first, or a password
// could be sent in plain text. FromConfig also uses TLS if only a later endpoint asks for it.
func TestDial_MixedSchemes(t *testing.T) {
	forms := []string{
		"host:2379",
		"http://host:2379",
		"https://host:2379",
		"HTTPS://host:2379/",
		"unix-host:2379",
		"unix:///socket",
		"unixs:///socket",
	}
	plain := func(t *testing.T, config clientv3.Config) { newClient(t, config).ActiveConnection().Connect() }

	for _, secure := range []*tls.Config{nil, {}} {
		for _, first := range forms {
			firstUsesTLS, _ := usesTLS(t, []string{first}, secure, plain)
			for _, second := range forms {
				_, wantAddress := usesTLS(t, []string{second}, secure, plain)
				for name, newSource := range sources {
					asksForTLS := name == "FromConfig" && strings.HasPrefix(strings.ToLower(second), "https://")
					if asksForTLS && first == "http://host:2379" {
						continue // FromConfig rejects that
					}
					want := firstUsesTLS || asksForTLS

					dialSecond := func(t *testing.T, config clientv3.Config) {
						connection, err := newSource(t, config).Dial(second, true /* spare */)
						require.NoError(t, err)
						t.Cleanup(func() { connection.Close() })
						connection.GRPC.Connect()
					}
					got, address := usesTLS(t, []string{first, second}, secure, dialSecond)

					what := fmt.Sprintf("%s: %s after %s, Config.TLS set: %t", name, second, first, secure != nil)
					assert.Equal(t, want, got, "uses TLS: %s", what)
					assert.Equal(t, wantAddress, address, what)
				}
			}
		}
	}
}

// Only a well-formed http URL makes clientv3 ignore Config.TLS.
func TestDial_MalformedFirstEndpoint(t *testing.T) {
	const second = "https://second:2379"
	dialSecond := func(t *testing.T, config clientv3.Config) {
		connection, err := sources["FromConfig"](t, config).Dial(second, true /* spare */)
		require.NoError(t, err)
		t.Cleanup(func() { connection.Close() })
		connection.GRPC.Connect()
	}
	plain := func(t *testing.T, config clientv3.Config) { newClient(t, config).ActiveConnection().Connect() }

	for _, first := range []string{" http://host:2379", "HTTP://host:2379 ", "http://host:2379x"} {
		uses, _ := usesTLS(t, []string{first}, &tls.Config{}, plain)
		require.True(t, uses, "clientv3, with %q", first)

		uses, _ = usesTLS(t, []string{first, second}, &tls.Config{}, dialSecond)
		assert.True(t, uses, "%q", first)
	}

	config := clientv3.Config{Endpoints: []string{"http://host:2379\n", second}, TLS: &tls.Config{}}
	_, err := dial.FromConfig(t.Context(), config)
	assert.ErrorIs(t, err, creds.ErrTLSOff, "a line break at the end of a file isn't part of the endpoint")
}

// usesTLS reports whether the connection that the connect function opens begins with a TLS
// handshake. It also returns the address that was dialed.
func usesTLS(
	t *testing.T, endpoints []string, secure *tls.Config, connect func(*testing.T, clientv3.Config),
) (uses bool, address string) {
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New()
		listener := network.Listen(memnet.AnyAddress)
		defer listener.Close()

		var first sync.Once
		config := configWith(t, endpoints, func(ctx context.Context, dialed string) (net.Conn, error) {
			first.Do(func() { address = dialed })
			return network.Dial(ctx, dialed)
		})
		config.TLS = secure
		connect(t, config)

		conn, err := listener.Accept()
		require.NoError(t, err)
		defer conn.Close()

		const tlsHandshake = 0x16
		var recordType [1]byte
		_, err = conn.Read(recordType[:])
		require.NoError(t, err)
		uses = recordType[0] == tlsHandshake
	})
	return uses, address
}

// sources are the ways to get a Source for a configuration. None of them calls its dialer.
var sources = map[string]func(*testing.T, clientv3.Config) *dial.Source{
	"FromConfig": func(t *testing.T, config clientv3.Config) *dial.Source {
		source, err := dial.FromConfig(t.Context(), config)
		require.NoError(t, err)
		return source
	},
	"FromClient after SetEndpoints": func(t *testing.T, config clientv3.Config) *dial.Source {
		etcd := newIdleClient(t, config)
		etcd.SetEndpoints(config.Endpoints[1:]...)
		return dial.FromClient(etcd)
	},
}

// newIdleClient returns an etcd client that never connects, although its configuration can.
func newIdleClient(t *testing.T, config clientv3.Config) *clientv3.Client {
	config.DialOptions = append(config.DialOptions, grpc.EmptyDialOption{})
	last := &config.DialOptions[len(config.DialOptions)-1]
	*last = grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		return nil, errors.ErrUnsupported
	})
	etcd := newClient(t, config)

	*last = grpc.EmptyDialOption{} // the etcd client's configuration shares the slice
	return etcd
}

// A program may reuse its tls.Config for another server, because clientv3 has made a copy.
func TestDial_TLSConfigChangesLater(t *testing.T) {
	for name, newSource := range sources {
		synctest.Test(t, func(t *testing.T) {
			ca := certs.NewAuthority(t)
			serverTLS := &tls.Config{Certificates: []tls.Certificate{ca.Issue(t, "etcd", "b")}}
			server := serve(t, grpc.Creds(credentials.NewTLS(serverTLS)))

			config := server.config(t, "a", "b")
			config.TLS = &tls.Config{RootCAs: ca.Pool()}
			source := newSource(t, config)

			config.TLS.ServerName = "database"
			connection, err := source.Dial("b", true /* spare */)
			require.NoError(t, err, name)
			defer connection.Close()

			_, err = connection.Lease.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 10})
			require.NoError(t, err, name)
		})
	}
}

// etcd closes a connection that keeps pinging while it has no stream.
func TestDial_IdleConnectionsDontPing(t *testing.T) {
	for name, newSource := range sources {
		synctest.Test(t, func(t *testing.T) {
			server := serve(t)
			config := server.config(t, "a", "b", "c")
			config.DialKeepAliveTime = 10 * time.Second
			config.PermitWithoutStream = true
			conn := newConn(t, newSource(t, config), slog.DiscardHandler)

			time.Sleep(10 * time.Minute)
			assert.EqualValues(t, len(conn.Routes()), server.dials.Load(), name)
		})
	}
}
