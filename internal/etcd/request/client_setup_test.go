package request_test

import (
	"context"
	"errors"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/lease"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

func init() { lease.IgnoreSuspension() }

const (
	ttl     = 15 // seconds
	timeout = 5 * time.Second
)

var all = []string{"a", "b", "c"}

// A loginCluster is a cluster whose servers count logins, and can delay them. Its three members
// belong at the endpoints "a", "b" and "c".
type loginCluster struct {
	*memetcd.Cluster
	t       *testing.T
	servers *request.Servers

	loginTime   atomic.Int64 // a time.Duration
	certificate atomic.Bool  // clients have a certificate for a user without permissions

	logins    atomic.Int64
	passwords atomic.Int64 // the logins that make etcd check one

	newestAuthToken  atomic.Pointer[string] // from the last successful login
	expiredAuthToken atomic.Pointer[string] // if set, the servers reject requests with it
}

// newLoginCluster returns a cluster with a root user, in which authentication isn't enabled yet. It
// serves the given endpoints.
func newLoginCluster(t *testing.T, endpoints ...string) *loginCluster {
	c := &loginCluster{Cluster: request.NewCluster(t, memetcd.Config{Members: 3}), t: t}
	request.AddRoot(t, c.Cluster)

	c.servers = request.NewServers(t,
		grpc.ChainUnaryInterceptor(c.interceptRequest),
		grpc.ChainStreamInterceptor(c.interceptStream),
	)
	for _, endpoint := range endpoints {
		c.servers.Serve(endpoint, c.Cluster)
	}
	return c
}

func (c *loginCluster) enableAuth() { request.EnableAuth(c.t, c.Cluster) }

func (c *loginCluster) setLoginTime(d time.Duration) { c.loginTime.Store(int64(d)) }

func (c *loginCluster) interceptRequest(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	if login, ok := req.(*pb.AuthenticateRequest); ok {
		c.logins.Add(1)
		if login.Password != "" {
			c.passwords.Add(1)
		}
		syncutil.Sleep(ctx, time.Duration(c.loginTime.Load()))
	}

	sent := metadata.ValueFromIncomingContext(ctx, rpctypes.TokenFieldNameGRPC)
	if expired := c.expiredAuthToken.Load(); expired != nil && slices.Contains(sent, *expired) {
		return nil, rpctypes.ErrGRPCInvalidAuthToken
	}

	resp, err := handle(ctx, req)
	if login, ok := resp.(*pb.AuthenticateResponse); ok && err == nil {
		c.newestAuthToken.Store(&login.Token)
	}
	return resp, c.applyCertificate(err)
}

func (c *loginCluster) interceptStream(
	server any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	err := handle(server, stream)
	return c.applyCertificate(err)
}

// applyCertificate turns the error for a missing auth token into a denial if clients have a
// certificate, because etcd then takes the user from the certificate.
func (c *loginCluster) applyCertificate(err error) error {
	if c.certificate.Load() && errors.Is(rpctypes.Error(err), rpctypes.ErrUserEmpty) {
		return rpctypes.ErrGRPCPermissionDenied
	}
	return err
}

// config returns a configuration with root's password.
func (c *loginCluster) config(endpoints ...string) clientv3.Config {
	return request.RootConfig(c.t, endpoints, c.servers.DialOption())
}

// intercepted returns the configuration with one more interceptor.
func intercepted(config clientv3.Config, handle func(request.RPC) error) clientv3.Config {
	config.DialOptions = append(slices.Clip(config.DialOptions), request.Intercept(handle))
	return config
}

// fromConfig returns a client from NewFromConfig, which is closed when the test ends.
func (c *loginCluster) fromConfig(ctx context.Context, config clientv3.Config) locker.Client {
	client, err := locker.NewFromConfig(ctx, config, ttl, locker.WithTimeout(timeout))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client
}

// fromClient is like fromConfig for NewFromClient. It also returns the program's own etcd client,
// whose login it doesn't count.
func (c *loginCluster) fromClient(ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
	etcd := request.NewEtcdClient(c.t, config)
	c.logins.Store(0)

	client, err := locker.NewFromClient(ctx, etcd, ttl, locker.WithTimeout(timeout))
	require.NoError(c.t, err)
	c.t.Cleanup(func() { client.Close() })
	return client, etcd
}

// A way creates a client from a configuration. It also returns the program's etcd client, if any.
type way func(context.Context, clientv3.Config) (locker.Client, *clientv3.Client)

// eachWay runs a test in virtual time for each way to create a client.
func eachWay(t *testing.T, test func(*testing.T, *loginCluster, way)) {
	for name, setup := range map[string]struct{ fromClient, lockerConfig bool }{
		"NewFromConfig":                {},
		"NewFromClient":                {fromClient: true},
		"NewFromClient, locker.Config": {fromClient: true, lockerConfig: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newLoginCluster(t, all...)
				create := func(ctx context.Context, config clientv3.Config) (locker.Client, *clientv3.Client) {
					if setup.lockerConfig {
						config.DialTimeout = timeout
						config.DialOptions = append(locker.Config(all, timeout).DialOptions, config.DialOptions...)
					}

					if setup.fromClient {
						return cluster.fromClient(ctx, config)
					}
					return cluster.fromConfig(ctx, config), nil
				}

				test(t, cluster, create)
			})
		})
	}
}

// hold acquires a lock. The returned function waits for two TTLs, and checks that it is still held.
func hold(t *testing.T, c locker.Client) (survives func()) {
	report := c.Lock("held", "value", nil)
	require.NoError(t, report.Err)

	return func() {
		t.Helper()
		time.Sleep(2 * ttl * time.Second)
		require.True(t, report.Held(), "the lock was lost")
	}
}

// work acquires and releases a lock.
func work(c locker.Client) error {
	_, err := c.TryDo(context.Background(), "work", "value", func(context.Context, int64) error { return nil })
	return err
}
