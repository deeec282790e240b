package locker_test

import (
	"bytes"
	"crypto/tls"
	"fmt"
	"net"
	"os"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc/encoding"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/internal/memetcd"
	"github.com/PumpkinSeed/locker/lockertest"
)

// machines are the endpoints of the etcd for the tour and the examples. The other tests have
// servers of their own.
var machines []string

// TestMain starts an in-memory etcd server, unless LOCKER_ENDPOINTS names a cluster. Either way, it
// leaves the endpoints in that variable, comma-separated, because the examples read it.
func TestMain(m *testing.M) {
	machines = etcdtest.EndpointsFromEnv()
	if len(machines) > 0 {
		os.Setenv("LOCKER_ENDPOINTS", strings.Join(machines, ","))
		os.Exit(m.Run())
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	machines = []string{listener.Addr().String()}
	os.Setenv("LOCKER_ENDPOINTS", machines[0])
	cluster := memetcd.New(memetcd.Config{})
	stop := cluster.Leader().Serve(listener)
	code := m.Run()
	stop()
	cluster.Close()
	os.Exit(code)
}

// serve starts an etcd in memory, with TLS if security is not nil. It returns the address.
func serve(t *testing.T, security *tls.Config) string {
	t.Helper()
	return serveAt(t, "tcp", "127.0.0.1:0", security)
}

func serveAt(t *testing.T, network, address string, security *tls.Config) string {
	t.Helper()
	listener, err := net.Listen(network, address)
	require.NoError(t, err)
	address = listener.Addr().String()
	if security != nil {
		security.NextProtos = []string{"h2"}
		listener = tls.NewListener(listener, security)
	}
	cluster := memetcd.New(memetcd.Config{})
	stop := cluster.Leader().Serve(listener)
	t.Cleanup(func() { stop(); cluster.Close() })
	return address
}

// simulate runs a test in virtual time, with an etcd in memory. The test fails if it leaves a
// goroutine behind.
func simulate(t *testing.T, test func(t *testing.T, server *lockertest.Server)) {
	t.Helper()
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		// The client renews its lease for ever, so synctest does not notice that a test is stuck.
		stuck := time.AfterFunc(10*time.Hour, func() { panic(t.Name() + " is stuck") })
		defer stuck.Stop()
		test(t, lockertest.NewServer(t))
	})
}

// mentions reports whether a request contains a key, or a part of one. Its text would say so, too,
// but takes much longer.
func mentions(t *testing.T, req any, key string) bool {
	message, err := encoding.GetCodecV2("proto").Marshal(req)
	require.NoError(t, err)
	defer message.Free()
	return bytes.Contains(message.Materialize(), []byte(key))
}

// mustLock acquires a lock that must be free.
func mustLock(t *testing.T, c locker.Client, name, value string) locker.Report {
	t.Helper()
	r := c.Lock(name, value, nil)
	require.NoError(t, r.Err)
	require.Equal(t, locker.Success, r.Msg)
	require.True(t, r.Held())
	return r
}

// start calls f in another goroutine, and waits until that blocks or ends. The channel receives the
// result.
func start[T any](f func() T) <-chan T {
	result := make(chan T, 1)
	go func() { result <- f() }()
	synctest.Wait()
	return result
}
