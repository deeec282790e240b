package member

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// A fixture is a running Set whose routes are always connected.
type fixture struct {
	*Set
	endpoints atomic.Pointer[[]string]
}

// newFixture returns a Set whose probes take the time that the latency function returns.
func newFixture(t *testing.T, latency func(*Route) time.Duration, endpoints ...string) *fixture {
	tasks := new(syncutil.Group)
	t.Cleanup(tasks.Wait)

	f := &fixture{}
	f.endpoints.Store(&endpoints)
	f.Set = NewSet(Config{
		Life:      t.Context(),
		Tasks:     tasks,
		Log:       slog.New(slog.DiscardHandler),
		Term:      func() uint64 { return 1 },
		Endpoints: func() []string { return *f.endpoints.Load() },
		Dial:      func(string, bool) (Connection, error) { return Connection{}, nil },
		Probe: func(ctx context.Context, route *Route) (Reply, error) {
			syncutil.Sleep(ctx, latency(route))
			return Reply{Member: 1, Term: 1}, ctx.Err()
		},
	})
	require.NoError(t, f.Start())
	return f
}

// dialDownMember returns a gRPC client whose dials all fail, and the number of those dials.
func dialDownMember(endpoint string) (*grpc.ClientConn, *atomic.Int64, error) {
	dials := new(atomic.Int64)
	down := grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
		dials.Add(1)
		return nil, errors.New("down")
	})
	plaintext := grpc.WithTransportCredentials(insecure.NewCredentials())

	cc, err := grpc.NewClient("passthrough:///"+endpoint, down, plaintext)
	return cc, dials, err
}

// An endpoint is replaced while its probe is in flight. It may no longer belong to the cluster, so
// its quick response is no reason to avoid the new member.
func TestProbe_IgnoresARemovedEndpoint(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		latencies := map[string]time.Duration{"old": 10 * ms, "new": 500 * ms}
		f := newFixture(t, func(route *Route) time.Duration { return latencies[route.endpoint] }, "old")
		f.sendRound(time.Minute)

		f.endpoints.Store(&[]string{"new"})
		require.NoError(t, f.syncRoutes())
		f.sendRound(time.Minute)
		time.Sleep(250 * ms)

		f.mu.Lock()
		defer f.mu.Unlock()
		require.Equal(t, healthy, f.bestRankLocked())
	})
}

// Several overdue messages notice a new endpoint at the same time. Only one of their connections
// stays open.
func TestSync_ClosesDuplicateConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, nil /* latency */, "old")
		var open atomic.Int64
		f.config.Dial = func(string, bool) (Connection, error) {
			time.Sleep(ms) // lets every caller find that the route is missing
			cc, _, err := dialDownMember("new")
			open.Add(1)
			closeConn := func() error {
				open.Add(-1)
				return cc.Close()
			}
			return Connection{GRPC: cc, Close: closeConn}, err
		}

		f.endpoints.Store(&[]string{"new"})
		var all sync.WaitGroup
		for range 3 {
			all.Go(func() { assert.NoError(t, f.syncRoutes()) })
		}
		all.Wait()
		synctest.Wait()

		require.Len(t, f.Routes(), 1)
		require.EqualValues(t, 1, open.Load())
	})
}

// A spare connection's first probe is slow, for example because it waits for an election. The
// member is still as near as before, so the client notices its next failure just as quickly.
func TestSpare_KeepsTheSpeedOfItsMember(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var dead *Route
		f := newFixture(t, func(route *Route) time.Duration {
			if route == dead {
				return time.Hour
			}
			return 300 * ms
		}, "a")
		dead = f.Routes()[0]
		f.Responded()
		f.Measure(dead, ms)

		f.sendRound(time.Minute)
		time.Sleep(2 * usualStall)

		require.False(t, slices.Contains(f.Routes(), dead), "the connection should have been replaced")
		require.Equal(t, minOverdue, f.Overdue(Message{Limit: time.Minute}))
	})
}

// When all connections are dead, the nearest member is the quickest to replace one.
func TestSpare_NearestFirst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		distances := map[string]time.Duration{"a": 80 * ms, "b": ms, "c": 40 * ms, "d": 20 * ms, "e": 60 * ms}
		f := newFixture(t, func(*Route) time.Duration { return time.Hour }, "a", "b", "c", "d", "e")
		dialed := make(chan string, maxTurns)
		f.config.Dial = func(endpoint string, spare bool) (Connection, error) {
			if spare {
				dialed <- endpoint
			}
			return Connection{}, errors.New("down")
		}

		f.Responded()
		for _, route := range f.Routes() {
			f.Measure(route, distances[route.endpoint])
		}

		f.sendRound(time.Minute)
		for _, want := range []string{"b", "d", "c", "e", "a"} {
			require.Equal(t, want, <-dialed)
		}
	})
}

// Redial leaves a borrowed connection alone while the program has removed all its endpoints,
// because gRPC's reset would race with the program's next call to SetEndpoints.
func TestRedial_SkipsAConnectionWithoutEndpoints(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		cc, dials, err := dialDownMember("a")
		require.NoError(t, err)
		defer cc.Close()
		cc.Connect()
		synctest.Wait()

		hasEndpoints := false
		f := newFixture(t, nil /* latency */, "a")
		f.Routes()[0].Connection = Connection{GRPC: cc, HasEndpoints: func() bool { return hasEndpoints }}

		f.Redial()
		time.Sleep(2 * redialInterval) // less than gRPC's backoff
		require.EqualValues(t, 1, dials.Load())

		hasEndpoints = true
		f.Redial()
		synctest.Wait()
		require.EqualValues(t, 2, dials.Load())
	})
}
