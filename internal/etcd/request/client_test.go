package request_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/failure"
	"github.com/PumpkinSeed/locker/internal/etcd/lease"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The tests in this file use the public API, because they depend on how a client is created.

func init() { lease.IgnoreSuspension() }

const (
	ttl     = 15 // seconds
	timeout = 5 * time.Second
)

// A world is a cluster whose three members are at the endpoints "a", "b" and "c".
type world struct {
	*memetcd.Cluster
	t         *testing.T
	listeners sync.Map // endpoint -> *bufconn.Listener
	stop      map[string]func()

	loginTime   atomic.Int64 // a time.Duration
	certificate atomic.Bool  // clients have a certificate for a user without permissions
	logins      atomic.Int64
	passwords   atomic.Int64 // the logins that make etcd check one
	open        sync.Map     // client connection -> endpoint
}

var all = []string{"a", "b", "c"}

// newWorld returns a cluster with a root user. It serves the given endpoints.
func newWorld(t *testing.T, endpoints ...string) *world {
	w := &world{Cluster: memetcd.New(memetcd.Config{Members: 3}), t: t, stop: map[string]func(){}}
	t.Cleanup(w.Close)
	_, err := w.Leader().UserAdd(t.Context(), &pb.AuthUserAddRequest{Name: "root", Password: "secret"})
	require.NoError(t, err)
	_, err = w.Leader().UserGrantRole(t.Context(), &pb.AuthUserGrantRoleRequest{User: "root", Role: "root"})
	require.NoError(t, err)
	for _, endpoint := range endpoints {
		w.serve(endpoint)
	}
	return w
}

func (w *world) enableAuth() {
	_, err := w.Leader().AuthEnable(w.t.Context(), &pb.AuthEnableRequest{})
	require.NoError(w.t, err)
}

func (w *world) serve(endpoint string) {
	asCertificate := func(err error) error {
		if w.certificate.Load() && errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
			return rpctypes.ErrGRPCPermissionDenied
		}
		return err
	}
	unary := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler) (any, error) {
		if login, ok := req.(*pb.AuthenticateRequest); ok {
			w.logins.Add(1)
			if login.Password != "" {
				w.passwords.Add(1)
			}
			syncutil.Sleep(ctx, time.Duration(w.loginTime.Load()))
		}
		resp, err := handle(ctx, req)
		return resp, asCertificate(err)
	}
	stream := func(server any, s grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler) error {
		return asCertificate(handle(server, s))
	}
	listener := bufconn.Listen(1 << 16)
	w.stop[endpoint] = sync.OnceFunc(w.Members()[endpoint[0]-'a'].Serve(listener, grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream)))
	w.t.Cleanup(w.stop[endpoint])
	w.listeners.Store(endpoint, listener)
}

type trackedConn struct {
	net.Conn
	w *world
}

func (c *trackedConn) Close() error {
	c.w.open.Delete(c)
	return c.Conn.Close()
}

func (w *world) dial(ctx context.Context, endpoint string) (net.Conn, error) {
	listener, ok := w.listeners.Load(endpoint)
	if !ok {
		return nil, errors.New("connection refused")
	}
	raw, err := listener.(*bufconn.Listener).DialContext(ctx)
	if err != nil {
		return nil, err
	}
	c := &trackedConn{raw, w}
	w.open.Store(c, endpoint)
	return c, nil
}

// connections returns the endpoint of each open connection, sorted.
func (w *world) connections() (endpoints []string) {
	synctest.Wait()
	for _, endpoint := range w.open.Range {
		endpoints = append(endpoints, endpoint.(string))
	}
	slices.Sort(endpoints)
	return endpoints
}

// config returns a configuration with root's password.
func (w *world) config(endpoints ...string) clientv3.Config {
	return clientv3.Config{
		Endpoints: endpoints, Username: "root", Password: "secret",
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(w.dial)}, Logger: clientv3.NewCtxClient(w.t.Context()).GetLogger(),
	}
}

func blocking(config clientv3.Config) clientv3.Config {
	config.DialOptions = append(config.DialOptions, grpc.WithBlock()) //lint:ignore SA1019 programs use it
	return config
}

func (w *world) fromConfig(ctx context.Context, config clientv3.Config) locker.Client {
	c, err := locker.NewFromConfig(ctx, config, ttl, locker.WithTimeout(timeout))
	require.NoError(w.t, err)
	w.t.Cleanup(func() { c.Close() })
	return c
}

// fromClient doesn't count the login of the program's own etcd client.
func (w *world) fromClient(ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
	etcd, err := clientv3.New(config)
	require.NoError(w.t, err)
	w.t.Cleanup(func() { etcd.Close() })
	w.logins.Store(0)
	c, err := locker.NewFromClient(ctx, etcd, ttl, locker.WithTimeout(timeout))
	require.NoError(w.t, err)
	w.t.Cleanup(func() { c.Close() })
	return c, etcd
}

// A way creates a client from a configuration. It also returns the program's etcd client, if any.
type way func(*world, context.Context, clientv3.Config) (locker.Client, *clientv3.Client)

// eachWay runs a test in virtual time for each way to create a client.
func eachWay(t *testing.T, test func(*testing.T, *world, way)) {
	for name, create := range map[string]way{
		"NewFromConfig": func(w *world, ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
			return w.fromConfig(ctx, config), nil
		},
		"NewFromConfig, WithBlock": func(w *world, ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
			return w.fromConfig(ctx, blocking(config)), nil
		},
		"NewFromClient": (*world).fromClient,
		"NewFromClient, WithBlock": func(w *world, ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
			return w.fromClient(ctx, blocking(config))
		},
		"NewFromClient, locker.Config": func(w *world, ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
			config.DialTimeout, config.DialOptions = timeout, append(locker.Config(all, timeout).DialOptions, config.DialOptions...)
			return w.fromClient(ctx, config)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { test(t, newWorld(t, all...), create) })
		})
	}
}

// hold acquires a lock. The returned function waits for two TTLs, and checks that it is still held.
func (w *world) hold(c locker.Client) (survives func()) {
	report := c.Lock("held", "value", nil)
	require.NoError(w.t, report.Err)
	return func() {
		w.t.Helper()
		time.Sleep(2 * ttl * time.Second)
		require.True(w.t, report.Held(), "the lock was lost")
	}
}

// work acquires and releases a lock.
func work(c locker.Client) error {
	_, err := c.TryDo(context.Background(), "work", "value", func(context.Context, int64) error { return nil })
	return err
}

func TestClient_OneLoginPerAuthToken(t *testing.T) {
	eachWay(t, func(t *testing.T, w *world, create way) {
		w.enableAuth()
		w.loginTime.Store(int64(80 * time.Millisecond))
		c, etcd := create(w, context.Background(), w.config(all...))
		survives := w.hold(c)
		first := 1
		if etcd != nil { // locker starts with its auth token
			first = 0
		}
		for rejections := range 3 {
			require.NoError(t, work(c))
			survives()
			require.EqualValues(t, first+rejections, w.logins.Load())
			w.ExpireTokens()
		}
		if etcd != nil {
			_, err := etcd.Put(t.Context(), "own", "value")
			require.NoError(t, err, "the program's etcd client still logs in by itself")
		}
	})
}

// A program passes its signal context to both the etcd client and locker. Canceling it must still
// release the locks.
func TestClient_OneContextForBoth(t *testing.T) {
	for name, password := range map[string]bool{"password": true, "no password": false} {
		t.Run(name, func(t *testing.T) {
			eachWay(t, func(t *testing.T, w *world, create way) {
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				config := w.config(all...)
				if config.Context = ctx; password {
					w.enableAuth()
				} else {
					config.Username, config.Password = "", ""
				}
				c, _ := create(w, ctx, config)
				w.hold(c)()
				cancel()
				time.Sleep(timeout + time.Second) // too short for the lease to expire
				keys, leases := w.Size()
				require.Zero(t, keys)
				require.Zero(t, leases)
				require.NoError(t, c.Close())
			})
		})
	}
}

// If the client has a certificate for another user, etcd denies a message without an auth token
// instead of asking for one.
func TestClient_AuthenticationIsEnabledLater(t *testing.T) {
	for name, c := range map[string]struct{ certificate, request bool }{
		"request": {false, true}, "keepalive": {false, false}, "request, certificate": {true, true}, "keepalive, certificate": {true, false},
	} {
		t.Run(name, func(t *testing.T) {
			eachWay(t, func(t *testing.T, w *world, create way) {
				w.certificate.Store(c.certificate)
				client, _ := create(w, context.Background(), w.config(all...))
				survives := w.hold(client)
				survives()
				require.EqualValues(t, 1, w.logins.Load())
				if w.enableAuth(); c.request {
					require.NoError(t, work(client))
				}
				survives()
				require.EqualValues(t, 2, w.logins.Load())
			})
		})
	}
}

func TestClient_FollowsSetEndpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, all...)
		w.enableAuth()
		c, etcd := w.fromClient(context.Background(), w.config("b"))
		survives := w.hold(c)
		etcd.SetEndpoints("c")
		w.stop["b"]()
		require.NoError(t, work(c))
		survives()

		etcd.SetEndpoints("a") // "c" keeps running
		survives()
		require.Equal(t, []string{"a", "a"}, w.connections(), "the program's connection and locker's")
	})
}

// The client keeps its connections while the program's etcd client has no endpoints.
func TestClient_EmptySetEndpoints(t *testing.T) {
	for _, password := range []string{"", "secret"} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			config := w.config(all...)
			config.Password = password
			c, etcd := w.fromClient(context.Background(), config)
			survives := w.hold(c)

			etcd.SetEndpoints()
			survives()
			require.NoError(t, work(c))

			time.AfterFunc(time.Second, func() { etcd.SetEndpoints(all...) })
			late, err := locker.NewFromClient(t.Context(), etcd, ttl)
			require.NoError(t, err, "a new client waits for the endpoints")
			require.NoError(t, late.Close())
		})
	}
}

// Whatever clientv3 accepts after the first endpoint, the client accepts too, and uses if it can.
func TestClient_UnusualEndpoints(t *testing.T) {
	addresses := map[string]string{
		"http://member:2379\n":         "member:2379",
		" member:2379\r\n":             "member:2379",
		"[fe80::1%eth0]:2379":          "[fe80::1%eth0]:2379",
		"http://[fe80::1%25eth0]:2379": "[fe80::1%eth0]:2379",
		"unix:///run/100%":             "unix:///run/100%",
	}
	for endpoint, address := range addresses {
		eachWay(t, func(t *testing.T, w *world, create way) {
			listener, _ := w.listeners.Load("b")
			w.listeners.Store(address, listener)
			c, etcd := create(w, context.Background(), w.config("a", "mis\ttyped", "", endpoint))

			w.stop["a"]()
			require.NoError(t, work(c), "%q", endpoint)

			if etcd != nil {
				etcd.SetEndpoints(endpoint)
				later, err := locker.NewFromClient(t.Context(), etcd, ttl)
				require.NoError(t, err, "%q has become the first", endpoint)
				require.NoError(t, later.Close())
			}
		})
	}
}

func TestClient_EtcdClientIsClosed(t *testing.T) {
	for name, duringLogin := range map[string]bool{"idle": false, "during a login": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				w := newWorld(t, all...)
				w.enableAuth()
				c, etcd := w.fromClient(context.Background(), w.config(all...))
				w.hold(c)()
				require.Len(t, w.connections(), 2*len(all))
				var calls sync.WaitGroup
				if duringLogin {
					w.loginTime.Store(int64(time.Hour))
					w.ExpireTokens()
					calls.Go(func() { assert.ErrorIs(t, work(c), failure.ErrConnClosed) })
					time.Sleep(time.Second)
					require.EqualValues(t, 1, w.logins.Load())
				}
				closed := time.Now()
				etcd.Close()
				calls.Wait()
				require.ErrorIs(t, work(c), failure.ErrConnClosed)
				require.Empty(t, w.connections())
				require.Less(t, time.Since(closed), time.Second)
			})
		})
	}
}

// The first login may take as long as DialTimeout or the client's timeout, whichever is longer.
func TestNewFromConfig_SlowFirstLogin(t *testing.T) {
	for _, dialTimeout := range []time.Duration{timeout / 2, 4 * timeout} {
		limit := max(dialTimeout, timeout)
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			w.enableAuth()
			config := w.config(all...)
			config.DialTimeout = dialTimeout
			w.loginTime.Store(int64(limit - 100*time.Millisecond))
			w.fromConfig(context.Background(), config)
			require.LessOrEqual(t, w.logins.Load(), int64(2), "the login and its backstop")

			w.loginTime.Store(int64(time.Hour))
			began := time.Now()
			_, err := locker.NewFromConfig(context.Background(), config, ttl, locker.WithTimeout(timeout))
			require.ErrorIs(t, err, failure.ErrNoAnswer)
			require.InDelta(t, limit, time.Since(began), float64(200*time.Millisecond))
		})
	}
}

// With grpc.WithBlock, NewFromConfig waits for etcd until DialTimeout, as clientv3.New does.
func TestNewFromConfig_WithBlockWaitsForEtcd(t *testing.T) {
	const dialTimeout = 6 * timeout
	for _, password := range []string{"", "secret"} {
		for _, late := range []time.Duration{2 * timeout, dialTimeout - time.Second, dialTimeout + time.Second} {
			t.Run(fmt.Sprintf("password %q, etcd %v late", password, late), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					w, began := newWorld(t), time.Now()
					var starting sync.WaitGroup
					defer starting.Wait()
					starting.Go(func() {
						time.Sleep(late)
						w.serve("a")
					})
					config := blocking(w.config(all...))
					config.Password, config.DialTimeout = password, dialTimeout
					c, err := locker.NewFromConfig(context.Background(), config, ttl, locker.WithTimeout(timeout))
					if late < dialTimeout {
						require.NoError(t, err)
						defer c.Close()
					} else {
						require.ErrorContains(t, err, "connection refused")
					}
					require.InDelta(t, min(late, dialTimeout), time.Since(began), float64(time.Second))
				})
			})
		}
	}
}

// AutoSyncInterval replaces the endpoints with those of the voting members that have started.
func TestNewFromConfig_AutoSyncInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, all...)
		w.enableAuth()
		var members atomic.Pointer[[]*pb.Member]
		members.Store(new([]*pb.Member))
		config := w.config("a")
		config.AutoSyncInterval = 5 * time.Second
		config.DialOptions = append(config.DialOptions, grpc.WithChainUnaryInterceptor(
			func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				if list, ok := reply.(*pb.MemberListResponse); ok { // memetcd doesn't implement it
					list.Members = *members.Load()
					return nil
				}
				return invoke(ctx, method, req, reply, cc, opts...)
			}))
		survives := w.hold(w.fromConfig(context.Background(), config))
		a, b, c := []string{"a"}, []string{"b"}, []string{"c"}
		for _, step := range []struct {
			members []*pb.Member
			want    []string
		}{
			{nil, a},
			{[]*pb.Member{{Name: "a", ClientURLs: a}, {ClientURLs: b}, {Name: "c", ClientURLs: c, IsLearner: true}}, a},
			{[]*pb.Member{{Name: "a", ClientURLs: a}, {Name: "b", ClientURLs: b}, {Name: "c", ClientURLs: c}}, all},
			{[]*pb.Member{{Name: "c", ClientURLs: c}}, c},
		} {
			members.Store(&step.members)
			survives()
			require.Equal(t, step.want, w.connections())
		}
		require.EqualValues(t, 1, w.logins.Load())
	})
}

// The version check adds no login to clientv3's own, and its timeout is like any other.
func TestNewFromConfig_RejectOldCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, all...)
		config := w.config(all...)
		config.RejectOldCluster, config.DialTimeout = true, timeout
		w.enableAuth()
		etcd, err := clientv3.New(config)
		require.NoError(t, err)
		etcd.Close()
		logins := w.logins.Swap(0)
		require.NoError(t, work(w.fromConfig(t.Context(), config)))
		require.Equal(t, logins, w.logins.Load())

		config.Username, config.Endpoints = "", []string{"unreachable"}
		_, err = locker.NewFromConfig(t.Context(), config, ttl)
		require.ErrorIs(t, err, locker.ErrNoAnswer)
	})
}
