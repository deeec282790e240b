package guarantees

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"go.uber.org/zap/zapcore"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// These are the passwords in a well-formed URL, and in the others. Only clientv3's log may show the
// second.
const (
	inURL       = "s3cret"
	inMalformed = "t0psy"
)

// withPassword returns a well-formed URL for an address, with a user and a password.
func withPassword(address string) string { return "http://shop:" + inURL + "@" + address }

// malformedWithPassword returns endpoints for an address that have a password and can't be parsed.
func malformedWithPassword(address string) []string {
	endpoints := []string{"shop:" + inMalformed + "@" + address}
	for _, unescaped := range []string{"/", "#", "?", "%", " ", "%#"} {
		endpoints = append(endpoints, "http://shop:"+inMalformed+unescaped+inMalformed+"@"+address)
	}
	return endpoints
}

// A transcript collects messages. It is safe for concurrent use.
type transcript struct {
	mu   sync.Mutex // guards text
	text strings.Builder
}

func (s *transcript) Write(p []byte) (int, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.Write(p)
}

func (s *transcript) String() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.text.String()
}

// messages is everything that a client shows to people.
type messages struct {
	own     transcript // locker's errors, log, Stats and events
	etcdLog transcript // what clientv3 logs
}

func (m *messages) options(timeout time.Duration) []locker.Option {
	log := slog.New(slog.NewTextHandler(&m.own, &slog.HandlerOptions{Level: slog.LevelDebug}))
	observe := func(e locker.Event) { fmt.Fprintf(&m.own, "%+v\n", e) }
	return []locker.Option{locker.WithTimeout(timeout), locker.WithLogger(log), locker.WithObserver(observe)}
}

func (m *messages) etcdLogger() *zap.Logger {
	encoder := zapcore.NewJSONEncoder(zap.NewProductionEncoderConfig())
	return zap.New(zapcore.NewCore(encoder, zapcore.AddSync(&m.etcdLog), zap.DebugLevel))
}

func (m *messages) requireNoPassword(t *testing.T) {
	t.Helper()
	require.NotContains(t, m.own.String(), inURL)
	require.NotContains(t, m.own.String(), inMalformed)
	require.NotContains(t, m.etcdLog.String(), inURL)
}

// clientFor returns an etcd client that has switched to the endpoints. clientv3.New would reject
// some of them, and log the first for the program's own connection.
func clientFor(t *testing.T, config clientv3.Config, endpoints []string) *clientv3.Client {
	config.Endpoints = []string{etcdtest.Refused(t)}
	etcd, err := clientv3.New(config)
	require.NoError(t, err)
	t.Cleanup(func() { etcd.Close() })

	etcd.SetEndpoints(endpoints...)
	return etcd
}

// A constructor creates a client with a short TTL from a configuration's endpoints and logger.
type constructor func(*testing.T, clientv3.Config, ...locker.Option) (locker.Client, error)

const shortTTL = 3 // seconds

var constructors = map[string]constructor{
	"NewFromConfig": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
		return locker.NewFromConfig(t.Context(), config, shortTTL, opts...)
	},
	"NewFromClient": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
		return locker.NewFromClient(t.Context(), clientFor(t, config, config.Endpoints), shortTTL, opts...)
	},
	"NewFromClient with Config": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
		base := locker.Config(nil, time.Second)
		base.Logger = config.Logger
		return locker.NewFromClient(t.Context(), clientFor(t, base, config.Endpoints), shortTTL, opts...)
	},
}

// If a constructor fails, its error shows no password from an endpoint, and says what to do.
func TestPasswordInEndpoint_Start(t *testing.T) {
	t.Parallel()
	address := strings.TrimPrefix(startWithUsers(t, nil)[0], "http://")
	down := withPassword(etcdtest.Refused(t))

	all := map[string]constructor{
		"New": func(t *testing.T, config clientv3.Config, _ ...locker.Option) (locker.Client, error) {
			return locker.New(config.Endpoints, 1, shortTTL, t.Context())
		},
		"RejectOldCluster": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
			config.RejectOldCluster = true
			return locker.NewFromConfig(t.Context(), config, shortTTL, opts...)
		},
		"a login": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
			etcd := clientFor(t, config, config.Endpoints)
			etcd.Username, etcd.Password = "shop", "wrong"
			return locker.NewFromClient(t.Context(), etcd, shortTTL, opts...)
		},
	}
	maps.Copy(all, constructors)

	for name, construct := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for _, endpoint := range append(malformedWithPassword(address), withPassword(address), down) {
				var m messages
				config := clientv3.Config{Endpoints: []string{endpoint}, Logger: m.etcdLogger()}
				_, err := construct(t, config, m.options(300*time.Millisecond)...)
				require.ErrorContains(t, err, "call UsePassword", endpoint)

				fmt.Fprintln(&m.own, err)
				m.requireNoPassword(t)
			}
		})
	}
}

// While members go down, no message shows a password from an endpoint.
func TestPasswordInEndpoint_Outage(t *testing.T) {
	t.Parallel()
	all := map[string]constructor{
		"a later SetEndpoints": func(t *testing.T, config clientv3.Config, opts ...locker.Option) (locker.Client, error) {
			etcd := clientFor(t, config, machines)
			defer etcd.SetEndpoints(config.Endpoints...)
			return locker.NewFromClient(t.Context(), etcd, shortTTL, opts...)
		},
	}
	maps.Copy(all, constructors)

	for name, construct := range all {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			network := etcdtest.NewNetwork(t, []string{machines[0], machines[0]})
			first, second := network[0], network[1]
			endpoints := []string{withPassword(first.Addr()), withPassword(second.Addr())}
			endpoints = append(endpoints, malformedWithPassword(second.Addr())...)

			var m messages
			config := clientv3.Config{Endpoints: endpoints, Logger: m.etcdLogger()}
			c, err := construct(t, config, m.options(2*time.Second)...)
			require.NoError(t, err)
			defer c.Close()
			awaitMessage := func(text string) {
				t.Helper()
				shown := func() bool { return strings.Contains(m.own.String(), text) }
				etcdtest.EventuallyWithin(t, time.Minute, text, shown)
			}

			first.Refuse()
			first.Cut()
			awaitMessage(`"locker: avoiding etcd member" member=xxxxx@` + first.Addr())
			awaitMessage(`"locker: avoiding etcd member" member=xxxxx@` + second.Addr())
			held := mustLock(t, c, etcdtest.NewName())

			second.Refuse()
			second.Cut()
			failed := c.Lock(etcdtest.NewName(), "value", nil)
			require.Error(t, failed.Err)
			fmt.Fprintln(&m.own, failed.Err)

			<-held.Done
			require.Error(t, c.Stats().Err)
			fmt.Fprintf(&m.own, "%v\n%+v\n", held.Cause(), c.Stats())
			awaitMessage("Kind:lost")

			network.Heal()
			awaitMessage(`"locker: using etcd member again" member=xxxxx@`)
			m.requireNoPassword(t)
		})
	}
}

// Only the messages omit the credentials: a program's own dialer gets the address that clientv3
// would give it.
func TestPasswordInEndpoint_OwnDialer(t *testing.T) {
	t.Parallel()
	address := strings.TrimPrefix(machines[0], "http://")
	for endpoint, want := range map[string]string{
		withPassword("member:2379"):       "member:2379",
		"shop:secret@member:2379":         "shop:secret@member:2379",
		"ssh://deploy:secret@member:2379": "ssh://deploy:secret@member:2379",
	} {
		dial := func(ctx context.Context, got string) (net.Conn, error) {
			assert.Equal(t, want, got)
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		}
		config := clientv3.Config{
			Endpoints:   []string{endpoint},
			DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
		}

		c, err := locker.NewFromConfig(t.Context(), config, 60)
		require.NoError(t, err)
		require.NoError(t, c.Close())
	}
}
