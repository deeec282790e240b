package run

import (
	"context"
	"io"
	"os"
	"path"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/lockertest"
)

// intercepted returns a connection that calls hook before and after each unary request, with the
// request's name and "sent" or "applied".
func intercepted(t *testing.T, server *lockertest.Server, hook func(event string)) *connect.Conn {
	intercept := func(
		ctx context.Context, method string, req, reply any,
		cc *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		hook(path.Base(method) + " sent")
		defer hook(path.Base(method) + " applied")
		return invoke(ctx, method, req, reply, cc, opts...)
	}
	config := server.Config()
	config.DialOptions = append(config.DialOptions, grpc.WithChainUnaryInterceptor(intercept))

	c, err := locker.NewFromConfig(t.Context(), config, 15)
	require.NoError(t, err)
	t.Cleanup(func() { c.Close() })
	return new(connect.Settings).NewConn(c)
}

// A writerFunc is a function that implements [io.Writer].
type writerFunc func([]byte) (int, error)

func (f writerFunc) Write(p []byte) (int, error) { return f(p) }

// Wherever a signal strikes before the token is written, neither a lock nor a lease is left. Once
// the token is written, the lock stays held.
func TestDetach_Signal(t *testing.T) {
	for _, moment := range []string{
		"LeaseGrant sent",
		"LeaseGrant applied",
		"Txn sent",
		"Txn applied",
		"write blocked",
		"LeaseRevoke sent",
	} {
		t.Run(moment, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				server := lockertest.NewServer(t)
				signals := make(chan os.Signal, 1)
				var armed atomic.Bool
				strike := func(event string) {
					if event == moment && armed.CompareAndSwap(true, false) {
						signals <- syscall.SIGTERM
						time.Sleep(100 * time.Millisecond)
					}
				}
				c := intercepted(t, server, strike)
				r := c.Locks.Lock("a", "ci", nil)
				h := &held{Conn: c, reports: []locker.Report{r}, signals: signals}

				armed.Store(true)
				var printed atomic.Bool
				err := h.detach("a", time.Hour, writerFunc(func(p []byte) (int, error) {
					strike("write blocked")
					printed.Store(true)
					return len(p), nil
				}))
				require.False(t, armed.Load(), "the moment never came")
				defer time.Sleep(time.Second) // lets a blocked write return

				leases, leaseErr := server.Etcd().Leases(t.Context())
				require.NoError(t, leaseErr)
				_, getErr := server.NewClient().Get("a")
				if moment == "LeaseRevoke sent" {
					require.NoError(t, err)
					require.NoError(t, getErr)
					require.True(t, printed.Load())
					return
				}
				require.Equal(t, exit.BySignal(syscall.SIGTERM), err)
				require.ErrorAs(t, getErr, new(locker.LockNotFound))
				require.Empty(t, leases.Leases)
			})
		})
	}
}

// After a signal, acquire doesn't wait out an outage to undo the Detach.
func TestDetach_SignalDuringAnOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		signals := make(chan os.Signal, 1)
		c := new(connect.Settings).NewConn(server.NewClient())
		r := c.Locks.Lock("a", "ci", nil)
		h := &held{Conn: c, reports: []locker.Report{r}, signals: signals}

		server.Freeze()
		time.AfterFunc(time.Second, func() { signals <- syscall.SIGTERM })
		began := time.Now()
		err := h.detach("a", time.Hour, io.Discard)
		require.Equal(t, exit.BySignal(syscall.SIGTERM), err)
		require.Equal(t, time.Second+cleanupTimeout, time.Since(began))

		server.Thaw()
		time.Sleep(undoTimeout) // lets the abandoned cleanup finish
	})
}

// An outage that outlasts two request timeouts doesn't leave the lock behind, whether it begins
// before or after etcd has detached the lock.
func TestDetach_Outage(t *testing.T) {
	for moment, status := range map[string]int{
		"LeaseGrant sent": exit.Unreachable,
		"Txn sent":        exit.Unreachable,
		"Txn applied":     exit.Other,
	} {
		synctest.Test(t, func(t *testing.T) {
			server := lockertest.NewServer(t)
			var armed atomic.Bool
			c := intercepted(t, server, func(event string) {
				if event == moment && armed.CompareAndSwap(true, false) {
					server.Freeze()
					time.AfterFunc(12*time.Second, server.Thaw)
				}
			})
			r := c.Locks.Lock("a", "ci", nil)
			h := &held{Conn: c, reports: []locker.Report{r}}

			armed.Store(true)
			closedPipe := writerFunc(func([]byte) (int, error) { return 0, io.ErrClosedPipe })
			err := h.detach("a", time.Hour, closedPipe)
			require.Equal(t, status, exit.StatusOf(err), moment)

			time.Sleep(3 * time.Second)
			leases, err := server.Etcd().Leases(t.Context())
			require.NoError(t, err)
			require.Empty(t, leases.Leases, moment)
		})
	}
}

// A lock that is lost before it is detached yields no token.
func TestDetach_Lost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		c := new(connect.Settings).NewConn(server.NewClient())
		r := c.Locks.Lock("a", "ci", nil)
		h := &held{Conn: c, reports: []locker.Report{r}}
		server.Delete("a")

		var out strings.Builder
		err := h.detach("a", time.Hour, &out)
		require.Equal(t, exit.Lost, exit.StatusOf(err))
		require.Empty(t, out.String())
	})
}
