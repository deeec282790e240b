package request_test

import (
	"context"
	"fmt"
	"reflect"
	"slices"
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
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// intercepted returns the configuration with one more interceptor.
func intercepted(config clientv3.Config, interceptor grpc.UnaryClientInterceptor) clientv3.Config {
	config.DialOptions = append(slices.Clip(config.DialOptions), grpc.WithChainUnaryInterceptor(interceptor))
	return config
}

// The client recognizes a rejected auth token and a rejected password inside other errors.
func TestClient_InterceptorWrapsErrors(t *testing.T) {
	wrap := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
		if err := invoke(ctx, method, req, reply, cc, opts...); err != nil {
			return fmt.Errorf("%s: %w", method, err)
		}
		return nil
	}
	eachWay(t, func(t *testing.T, w *world, create way) {
		w.enableAuth()
		config := w.config(all...)
		password := "outdated"
		err := locker.UsePassword(&config, "root", func(context.Context) (string, error) { return password, nil })
		require.NoError(t, err)
		password = "secret"
		c, _ := create(w, context.Background(), intercepted(config, wrap))

		w.ExpireTokens()
		require.NoError(t, work(c))
	})
}

// After an outage in which only logins got no response, the client is back within a minute.
func TestClient_SwallowedLogins(t *testing.T) {
	for _, endpoints := range [][]string{{"a"}, all} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			w.enableAuth()
			c := w.fromConfig(context.Background(), w.config(endpoints...))

			w.loginTime.Store(int64(time.Hour))
			w.ExpireTokens()
			require.ErrorIs(t, work(c), locker.ErrNoAnswer)

			w.loginTime.Store(0)
			time.Sleep(time.Minute)
			require.NoError(t, work(c))
		})
	}
}

// setJWT sets the Token field of a configuration or an etcd client, or skips the test if this
// version of clientv3 has none.
func setJWT[T clientv3.Client | clientv3.Config](t *testing.T, owner *T, jwt string) {
	field := reflect.ValueOf(owner).Elem().FieldByName("Token")
	if !field.IsValid() {
		t.Skip("clientv3 accepts a JWT only since 3.7")
	}
	field.SetString(jwt)
}

// The client retries whatever clientv3 retries. To both, a client that etcd knows by its
// certificate is simply one without a password.
func TestClient_RetriesLikeClientv3(t *testing.T) {
	rejections := []error{
		rpctypes.ErrGRPCAuthOldRevision,
		rpctypes.ErrGRPCInvalidAuthToken,
		rpctypes.ErrGRPCUserEmpty,
		rpctypes.ErrGRPCPermissionDenied,
		rpctypes.ErrGRPCNoLeader,
		status.Error(codes.Unavailable, "there is no connection available"),
		status.Error(codes.Canceled, "by a proxy"),
		status.Error(codes.DeadlineExceeded, "in a proxy"),
	}
	for _, credential := range []string{"none", "password", "JWT"} {
		t.Run(credential, func(t *testing.T) {
			eachWay(t, func(t *testing.T, w *world, create way) {
				var next atomic.Pointer[error]
				config := intercepted(w.config(all...), func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
					if err := next.Swap(nil); err != nil {
						return *err
					}
					return invoke(ctx, method, req, reply, cc, opts...)
				})
				if credential == "password" {
					w.enableAuth()
				} else {
					config.Username, config.Password = "", ""
				}
				if credential == "JWT" {
					setJWT(t, &config, "jwt")
				}
				etcd, err := clientv3.New(config)
				require.NoError(t, err)
				defer etcd.Close()
				c, _ := create(w, context.Background(), config)
				require.NoError(t, c.Lock("held", "value", nil).Err)

				for _, rejection := range rejections {
					synctest.Wait()
					next.Store(&rejection)
					_, want := etcd.Get(t.Context(), "held")

					next.Store(&rejection)
					_, got := c.Get("held")
					assert.ErrorIs(t, got, want, "after %v", rejection)
				}
			})
		})
	}
}

// The client picks up a JWT that the program has replaced, once etcd has rejected its keepalive
// stream with the old one.
func TestNewFromClient_ReplacedJWT(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, all...)
		w.enableAuth()
		issue := func() string {
			resp, err := w.Leader().Authenticate(t.Context(), &pb.AuthenticateRequest{Name: "root", Password: "secret"})
			require.NoError(t, err)
			return resp.Token
		}
		config := blocking(w.config(all...))
		config.Username, config.Password = "", ""
		setJWT(t, &config, issue())
		c, etcd := w.fromClient(context.Background(), config)
		survives := w.hold(c)
		survives()

		synctest.Wait()
		w.ExpireTokens()
		setJWT(t, etcd, issue())
		work(c) // orders that assignment before the client's next stream
		survives()
		require.NoError(t, work(c))
	})
}

// runJobs creates, uses and closes a client several times, and returns the number of logins.
func (w *world) runJobs(etcd *clientv3.Client) (logins int) {
	w.passwords.Store(0)
	for range 5 {
		c, err := locker.NewFromClient(w.t.Context(), etcd, ttl)
		require.NoError(w.t, err)
		require.NoError(w.t, work(c))
		require.NoError(w.t, c.Close())
	}
	return int(w.passwords.Load())
}

// Each client starts with the newest auth token, whether the etcd client or an earlier client has
// obtained it.
func TestNewFromClient_ClientPerJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, all...)
		w.enableAuth()
		etcd, err := clientv3.New(w.config(all...))
		require.NoError(t, err)
		defer etcd.Close()
		require.Zero(t, w.runJobs(etcd))

		for range 2 {
			w.ExpireTokens()
			require.Equal(t, 1, w.runJobs(etcd))
		}

		w.ExpireTokens()
		_, err = etcd.Get(t.Context(), "key")
		require.NoError(t, err)
		require.Zero(t, w.runJobs(etcd))
	})
}

// A restored cluster never responds to the etcd client's auth token. A client starts anyway.
func TestNewFromClient_AfterARestore(t *testing.T) {
	for _, endpoints := range [][]string{{"a"}, all} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			w.enableAuth()
			backup := w.Snapshot()
			etcd, err := clientv3.New(w.config(endpoints...))
			require.NoError(t, err)
			defer etcd.Close()

			w.Restore(backup)
			require.Equal(t, 1, w.runJobs(etcd))
		})
	}
}

// A cluster that is merely slow at the start gets no login.
func TestNewFromClient_SlowStart(t *testing.T) {
	for _, latency := range []time.Duration{200 * time.Millisecond, 450 * time.Millisecond, 900 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			w := newWorld(t, all...)
			w.enableAuth()
			slow := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption) error {
				syncutil.Sleep(ctx, latency)
				return invoke(ctx, method, req, reply, cc, opts...)
			}
			etcd, err := clientv3.New(intercepted(w.config(all...), slow))
			require.NoError(t, err)
			defer etcd.Close()

			c, err := locker.NewFromClient(context.Background(), etcd, ttl, locker.WithTimeout(time.Second))
			require.NoError(t, err)
			defer c.Close()
			time.Sleep(time.Minute)
			require.EqualValues(t, 1, w.passwords.Load(), "only the etcd client logs in, at a latency of %v", latency)
		})
	}
}

// If the program attaches an auth token that stays invalid, the error is no timeout.
func TestNewFromConfig_OwnAuthTokenIsInvalid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := newWorld(t, all...).config(all...)
		config.Username, config.Password = "", ""
		reject := func(context.Context, string, any, any, *grpc.ClientConn, grpc.UnaryInvoker, ...grpc.CallOption) error {
			return rpctypes.ErrGRPCInvalidAuthToken
		}

		_, err := locker.NewFromConfig(t.Context(), intercepted(config, reject), ttl)
		require.ErrorIs(t, err, rpctypes.ErrInvalidAuthToken)
		require.NotErrorIs(t, err, locker.ErrNoAnswer)
	})
}
