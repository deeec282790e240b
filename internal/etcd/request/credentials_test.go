package request_test

import (
	"context"
	"fmt"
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
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcd/request"
	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// The client recognizes a rejected auth token and a rejected password inside other errors.
func TestClient_InterceptorWrapsErrors(t *testing.T) {
	wrap := func(rpc request.RPC) error {
		if err := rpc.Send(); err != nil {
			return fmt.Errorf("%s: %w", rpc.Method, err)
		}
		return nil
	}

	eachWay(t, func(t *testing.T, cluster *loginCluster, create way) {
		cluster.enableAuth()
		config := cluster.config(all...)
		password := "outdated"
		err := locker.UsePassword(&config, "root", func(context.Context) (string, error) { return password, nil })
		require.NoError(t, err)

		password = request.RootPassword
		c, _ := create(context.Background(), intercepted(config, wrap))

		cluster.ExpireTokens()
		require.NoError(t, work(c))
	})
}

// After an outage in which only logins got no response, the client is back within a minute.
func TestClient_SwallowedLogins(t *testing.T) {
	for _, endpoints := range [][]string{{"a"}, all} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newLoginCluster(t, all...)
			cluster.enableAuth()
			c := cluster.fromConfig(context.Background(), cluster.config(endpoints...))

			cluster.setLoginTime(time.Hour)
			cluster.ExpireTokens()
			require.ErrorIs(t, work(c), locker.ErrNoAnswer)

			cluster.setLoginTime(0)
			time.Sleep(time.Minute)
			require.NoError(t, work(c))
		})
	}
}

// A login that takes more than a minute finishes, although it is suspected of being lost.
func TestClient_VerySlowLogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newLoginCluster(t, all...)
		cluster.enableAuth()
		c := cluster.fromConfig(context.Background(), cluster.config(all...))

		const loginTime = 90 * time.Second
		cluster.setLoginTime(loginTime)
		cluster.ExpireTokens()
		require.ErrorIs(t, work(c), locker.ErrNoAnswer)

		time.Sleep(loginTime)
		require.NoError(t, work(c))
	})
}

// A proxy or a server that limits the age of its connections replaces them within moments, and lets
// their requests finish. That is no reason to make etcd check a password again.
func TestClient_RecycledConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newLoginCluster(t)
		cluster.servers = request.NewServers(t,
			grpc.ChainUnaryInterceptor(cluster.interceptRequest),
			grpc.KeepaliveParams(keepalive.ServerParameters{MaxConnectionAge: 2 * time.Second}),
		)
		for _, endpoint := range all {
			cluster.servers.Serve(endpoint, cluster.Cluster)
		}
		cluster.enableAuth()
		cluster.setLoginTime(8 * time.Second)

		const clients = 10
		for range clients {
			c, err := locker.NewFromConfig(t.Context(), cluster.config(all...), ttl, locker.WithTimeout(time.Minute))
			require.NoError(t, err)
			require.NoError(t, c.Close())
		}
		require.EqualValues(t, clients, cluster.passwords.Load())
	})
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
			eachWay(t, func(t *testing.T, cluster *loginCluster, create way) {
				var next atomic.Pointer[error]
				config := intercepted(cluster.config(all...), func(rpc request.RPC) error {
					err := next.Swap(nil)
					if err != nil {
						return *err
					}
					return rpc.Send()
				})

				if credential == "password" {
					cluster.enableAuth()
				} else {
					config.Username, config.Password = "", ""
				}
				if credential == "JWT" {
					config.Token = "jwt"
				}

				etcd, err := clientv3.New(config)
				require.NoError(t, err)
				defer etcd.Close()
				c, _ := create(context.Background(), config)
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
		cluster := newLoginCluster(t, all...)
		cluster.enableAuth()
		issue := func() string {
			login := &pb.AuthenticateRequest{Name: "root", Password: request.RootPassword}
			resp, err := cluster.Leader().Authenticate(t.Context(), login)
			require.NoError(t, err)
			return resp.Token
		}

		config := cluster.config(all...)
		config.Username, config.Password = "", ""
		config.Token = issue()
		c, etcd := cluster.fromClient(context.Background(), config)
		survives := hold(t, c)
		survives()

		synctest.Wait()
		cluster.ExpireTokens()
		etcd.Token = issue()
		work(c) // orders that assignment before the client's next stream

		survives()
		require.NoError(t, work(c))
	})
}

// runJobs creates, uses and closes a client several times, and returns the number of logins.
func runJobs(t *testing.T, cluster *loginCluster, etcd *clientv3.Client) (logins int) {
	cluster.passwords.Store(0)
	for range 5 {
		c, err := locker.NewFromClient(t.Context(), etcd, ttl)
		require.NoError(t, err)
		require.NoError(t, work(c))
		require.NoError(t, c.Close())
	}
	return int(cluster.passwords.Load())
}

// Each client starts with the newest auth token, whether the etcd client or an earlier client has
// obtained it.
func TestNewFromClient_ClientPerJob(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cluster := newLoginCluster(t, all...)
		cluster.enableAuth()
		etcd, err := clientv3.New(cluster.config(all...))
		require.NoError(t, err)
		defer etcd.Close()
		require.Zero(t, runJobs(t, cluster, etcd))

		for range 2 {
			cluster.ExpireTokens()
			require.Equal(t, 1, runJobs(t, cluster, etcd))
		}

		cluster.ExpireTokens()
		_, err = etcd.Get(t.Context(), "key")
		require.NoError(t, err)
		require.Zero(t, runJobs(t, cluster, etcd))
	})
}

// If the etcd client and a running client both log in again, later clients start with the etcd
// client's auth token, which the program keeps from expiring.
func TestNewFromClient_PrefersTheProgramsAuthToken(t *testing.T) {
	for _, first := range []string{"the program", "the client"} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newLoginCluster(t, all...)
			cluster.enableAuth()
			running, etcd := cluster.fromClient(t.Context(), cluster.config(all...))
			read := func() {
				_, err := etcd.Get(t.Context(), "key")
				require.NoError(t, err)
			}

			synctest.Wait()
			cluster.ExpireTokens()
			if first == "the program" {
				read()
			}
			require.NoError(t, work(running))
			require.NoError(t, running.Close())

			cluster.expiredAuthToken.Store(cluster.newestAuthToken.Load())
			read()
			require.Zero(t, runJobs(t, cluster, etcd), "%s logged in first", first)
		})
	}
}

// An auth token is passed on only to clients of the user that it was issued to, even if the program
// switches users while the login is in flight.
func TestNewFromClient_UserChanges(t *testing.T) {
	for _, switchesBack := range []string{"during the login", "after the login"} {
		t.Run(switchesBack, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				cluster := newLoginCluster(t, all...)
				cluster.enableAuth()

				var etcd *clientv3.Client
				config := intercepted(cluster.config(all...), func(rpc request.RPC) error {
					login, ok := rpc.Request.(*pb.AuthenticateRequest)
					if ok && login.Name == "guest" && switchesBack == "during the login" {
						etcd.Username = "root"
					}
					return rpc.Send()
				})
				running, etcd := cluster.fromClient(t.Context(), config)
				_, err := etcd.UserAdd(t.Context(), "guest", etcd.Password)
				require.NoError(t, err)

				synctest.Wait()
				etcd.Username = "guest"
				cluster.ExpireTokens()
				_, err = running.Get("key")
				require.ErrorIs(t, err, rpctypes.ErrPermissionDenied)
				require.NoError(t, running.Close())

				etcd.Username = "root"
				require.Equal(t, 1, runJobs(t, cluster, etcd))
			})
		})
	}
}

// A restored cluster never responds to the etcd client's auth token. A client starts anyway.
func TestNewFromClient_AfterARestore(t *testing.T) {
	for _, endpoints := range [][]string{{"a"}, all} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newLoginCluster(t, all...)
			cluster.enableAuth()
			backup := cluster.Snapshot()
			etcd, err := clientv3.New(cluster.config(endpoints...))
			require.NoError(t, err)
			defer etcd.Close()

			cluster.Restore(backup)
			require.Equal(t, 1, runJobs(t, cluster, etcd))
		})
	}
}

// A cluster that is merely slow at the start gets no login.
func TestNewFromClient_SlowStart(t *testing.T) {
	for _, latency := range []time.Duration{200 * time.Millisecond, 450 * time.Millisecond, 900 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			cluster := newLoginCluster(t, all...)
			cluster.enableAuth()
			slow := func(rpc request.RPC) error {
				syncutil.Sleep(rpc.Ctx, latency)
				return rpc.Send()
			}
			etcd, err := clientv3.New(intercepted(cluster.config(all...), slow))
			require.NoError(t, err)
			defer etcd.Close()

			c, err := locker.NewFromClient(context.Background(), etcd, ttl, locker.WithTimeout(time.Second))
			require.NoError(t, err)
			defer c.Close()
			time.Sleep(time.Minute)
			require.EqualValues(t, 1, cluster.passwords.Load(), "only the etcd client logs in, at a latency of %v", latency)
		})
	}
}

// If the program attaches an auth token that stays invalid, the error is no timeout.
func TestNewFromConfig_OwnAuthTokenIsInvalid(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		config := newLoginCluster(t, all...).config(all...)
		config.Username, config.Password = "", ""
		reject := func(request.RPC) error { return rpctypes.ErrGRPCInvalidAuthToken }

		_, err := locker.NewFromConfig(t.Context(), intercepted(config, reject), ttl)
		require.ErrorIs(t, err, rpctypes.ErrInvalidAuthToken)
		require.NotErrorIs(t, err, locker.ErrNoAnswer)
	})
}
