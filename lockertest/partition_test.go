package lockertest_test

import (
	"context"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/internal/syncutil"
	"github.com/PumpkinSeed/locker/lockertest"
)

const ttlSeconds = int64(lockertest.TTL / time.Second)

// fromEtcd returns a client with its own etcd client, which is closed when the test ends.
func fromEtcd(t *testing.T, server *lockertest.Server, ttl int64) locker.Client {
	client, err := locker.NewFromClient(context.Background(), server.Etcd(), ttl)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// fromConfig returns a client that is closed when the test ends.
func fromConfig(t *testing.T, config clientv3.Config, ttl int64) locker.Client {
	client, err := locker.NewFromConfig(context.Background(), config, ttl)
	require.NoError(t, err)
	t.Cleanup(func() { client.Close() })
	return client
}

// forEachSetup runs a test in a bubble for each way to create two replicas.
func forEachSetup(t *testing.T, test func(t *testing.T, server *lockertest.Server, a, b locker.Client)) {
	t.Parallel()
	for name, setUp := range map[string]func(*testing.T, *lockertest.Server) (a, b locker.Client){
		"NewClient": func(_ *testing.T, s *lockertest.Server) (a, b locker.Client) {
			return s.NewClient(), s.NewClient()
		},
		"WaitAtMost": func(_ *testing.T, s *lockertest.Server) (a, b locker.Client) {
			return s.NewClient().WaitAtMost(time.Hour), s.NewClient()
		},
		"Etcd": func(t *testing.T, s *lockertest.Server) (a, b locker.Client) {
			return fromEtcd(t, s, ttlSeconds), fromEtcd(t, s, ttlSeconds)
		},
		"one Config for both": func(t *testing.T, s *lockertest.Server) (a, b locker.Client) {
			config := s.Config()
			return fromConfig(t, config, ttlSeconds), fromConfig(t, config, ttlSeconds)
		},
		"Config with a password and a context": func(t *testing.T, s *lockertest.Server) (a, b locker.Client) {
			addUsers(t, s)
			config := configFor(s, "root", "secret")
			config.Context = context.Background()
			return fromConfig(t, config, ttlSeconds), fromConfig(t, config, ttlSeconds)
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server := lockertest.NewServer(t)
				a, b := setUp(t, server)
				test(t, server, a, b)
			})
		})
	}
}

// A client keeps its locks through a short partition, however long ago its last keepalive was.
func TestPartition_Short(t *testing.T) {
	forEachSetup(t, func(t *testing.T, server *lockertest.Server, a, b locker.Client) {
		lock := a.Lock("a", "1", nil)
		for delay := range lockertest.TTL / 3 / time.Second {
			time.Sleep(lockertest.TTL + delay*time.Second)
			heal := server.Partition(a)
			require.NoError(t, b.Lock("b", "2", nil).Unlock())

			ctx, cancel := context.WithTimeout(t.Context(), lockertest.TTL/2)
			_, err := a.Holder(ctx, "a")
			require.ErrorIs(t, err, locker.ErrNoAnswer)
			<-ctx.Done()
			cancel()
			heal()
		}

		time.Sleep(lockertest.TTL)
		require.True(t, lock.Held())
		require.NoError(t, lock.Unlock())
	})
}

// requireTakeover cuts off a while it holds a lock, and checks that it is told before b gets the
// lock. It returns b's lock.
func requireTakeover(t *testing.T, server *lockertest.Server, a, b locker.Client) (next locker.Report, heal func()) {
	t.Helper()
	first := a.Lock("a", "1", nil)
	require.True(t, first.Held())

	heal = server.Partition(a)
	next = b.WaitAtMost(time.Minute).LockWait(t.Context(), "a", "2", nil)
	require.NoError(t, next.Err)
	require.ErrorIs(t, first.Cause(), locker.ErrLost)
	require.True(t, syncutil.Closed(first.Done))
	require.Greater(t, next.Token, first.Token)
	return next, heal
}

func TestPartition_Long(t *testing.T) {
	forEachSetup(t, func(t *testing.T, server *lockertest.Server, a, b locker.Client) {
		next, heal := requireTakeover(t, server, a, b)
		time.Sleep(5 * time.Minute)
		require.Error(t, a.Stats().Err)

		heal()
		require.NoError(t, next.Unlock())
		require.NoError(t, a.LockWait(t.Context(), "a", "1", nil).Unlock())
		require.NoError(t, a.Stats().Err)
	})
}

func TestPartition_RealTime(t *testing.T) {
	t.Parallel()
	const shortTTL = 2 // seconds
	server := lockertest.NewServer(t)
	a := fromConfig(t, server.Config(), shortTTL)
	next, heal := requireTakeover(t, server, a, server.NewClient())

	heal()
	require.NoError(t, next.Unlock())
	require.NoError(t, a.LockWait(t.Context(), "a", "1", nil).Err)
	server.Partition(a) // for the cleanup to heal
}

// A partition also holds back what the server sends, however much that is, and delays no one else.
func TestPartition_Watch(t *testing.T) {
	forEachSetup(t, func(t *testing.T, server *lockertest.Server, a, b locker.Client) {
		values, quit := make(chan string), make(chan bool)
		defer close(quit)
		go a.Watch("a", values, quit)
		require.Empty(t, <-values)

		heal := server.Partition(a)
		began := time.Now()
		require.NoError(t, b.Lock("a", "small", nil).Unlock())
		large := strings.Repeat("x", 500<<10)
		for range 5 { // more than the connection buffers
			require.NoError(t, b.Lock("a", large, nil).Unlock())
		}
		require.True(t, b.Lock("a", "last", nil).Held())
		require.Zero(t, time.Since(began))

		select {
		case <-values:
			t.Fatal("an event crossed the partition")
		case <-time.After(time.Second):
		}

		heal()
		for value := ""; value != "last"; {
			value = etcdtest.Receive(t, values)
		}
	})
}

// A client is cut off until all its partitions have healed, and each heals only once.
func TestPartition_Overlapping(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		client := server.NewClient()
		healFirst, healSecond := server.Partition(client), server.Partition(client)

		healFirst()
		healFirst()
		require.ErrorIs(t, client.Lock("a", "1", nil).Err, locker.ErrNoAnswer)
		require.Equal(t, locker.Success, server.NewClient().Inspect("a").Msg, "the request reached the server")

		healSecond()
		require.True(t, client.Lock("b", "1", nil).Held())
	})
}

func TestPartition_Close(t *testing.T) {
	const limit = 5*time.Second + 500*time.Millisecond // the default timeout, and Close's allowance
	forEachSetup(t, func(t *testing.T, server *lockertest.Server, a, _ locker.Client) {
		require.True(t, a.Lock("a", "1", nil).Held())
		server.Partition(a)

		began := time.Now()
		require.ErrorIs(t, a.Close(), locker.ErrNoAnswer)
		require.LessOrEqual(t, time.Since(began), limit)
	})
}

// A test may finish while a holder and a waiter are cut off, and its cleanup waits for no timeout.
func TestPartition_EndsInTheMiddle(t *testing.T) {
	t.Parallel()
	for _, lasted := range []time.Duration{0, lockertest.TTL / 2, time.Minute} {
		synctest.Test(t, func(t *testing.T) {
			var ended time.Time
			t.Cleanup(func() { require.Less(t, time.Since(ended), 2*time.Second) })

			server := lockertest.NewServer(t)
			holder, waiter := server.NewClient(), server.NewClient()
			require.True(t, holder.Lock("a", "1", nil).Held())
			go waiter.LockWait(context.Background(), "a", "2", nil)
			synctest.Wait()

			server.Partition(holder)
			server.Partition(waiter)
			time.Sleep(lasted)
			ended = time.Now()
		})
	}
}

func TestPartition_OtherClients(t *testing.T) {
	t.Parallel()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	cluster := memetcd.New(memetcd.Config{})
	t.Cleanup(cluster.Close)
	t.Cleanup(cluster.Leader().Serve(listener))
	overTCP := fromConfig(t, clientv3.Config{Endpoints: []string{listener.Addr().String()}}, ttlSeconds)

	for client, cause := range map[locker.Client]string{
		{}:                                      "zero Client",
		locker.Client{}.WaitAtMost(time.Second): "zero Client",
		lockertest.New(t):                       "another Server",
		overTCP:                                 "not created by Server.NewClient",
	} {
		f := &fatal{TB: t}
		server := lockertest.NewServer(f)
		var calling sync.WaitGroup
		calling.Go(func() { server.Partition(client) })
		calling.Wait()
		require.Contains(t, f.message, cause)
	}
}
