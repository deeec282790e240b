package memnet

import (
	"context"
	"io"
	"net"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// greet sends a greeting on each connection to the listener, until the test ends.
func greet(t *testing.T, listener net.Listener, greeting string) {
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			io.WriteString(conn, greeting)
			conn.Close()
		}
	})

	t.Cleanup(func() {
		listener.Close()
		serving.Wait()
	})
}

// greetingAt returns what the server at an address sends.
func greetingAt(t *testing.T, network *Network, address string) string {
	t.Helper()
	conn, err := network.Dial(t.Context(), address)
	require.NoError(t, err)
	defer conn.Close()

	greeting, err := io.ReadAll(conn)
	require.NoError(t, err)
	return string(greeting)
}

func TestDial_ReachesTheListenerAtTheAddress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := New()
		greet(t, network.Listen("a"), "first")
		greet(t, network.Listen(AnyAddress), "fallback")
		require.Equal(t, "first", greetingAt(t, network, "a"))
		require.Equal(t, "fallback", greetingAt(t, network, "b"))

		greet(t, network.Listen("a"), "replacement")
		require.Equal(t, "replacement", greetingAt(t, network, "a"))
	})
}

func TestDial_NothingIsListening(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := New()
		_, err := network.Dial(t.Context(), "a")
		require.ErrorIs(t, err, ErrRefused)

		// AnyAddress doesn't stand in for a server that has stopped.
		greet(t, network.Listen(AnyAddress), "fallback")
		network.Listen("a").Close()
		_, err = network.Dial(t.Context(), "a")
		require.ErrorIs(t, err, ErrRefused)
	})
}

func TestDial_ListenerNeverAccepts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := New()
		listener := network.Listen("a")
		defer listener.Close()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := network.Dial(ctx, "a")
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

// A dial that is queued behind a stuck one still returns at its own deadline.
func TestDial_QueuedBehindAnother(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := New()
		listener := network.Listen("a") // never accepts
		var stuck sync.WaitGroup
		stuck.Go(func() { network.Dial(t.Context(), "a") })
		defer stuck.Wait()
		defer listener.Close()
		synctest.Wait()

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := network.Dial(ctx, "a")
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}
