package etcdtest

import (
	"io"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/etcdtest/sockets"
)

func TestMain(m *testing.M) { Main(m) }

// newServer starts an echo server and returns its address. The data from each of the server's reads
// is also sent on received.
func newServer(t *testing.T) (address string, received <-chan string) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)

	reads := make(chan string, 1000)
	var serving sync.WaitGroup
	serving.Go(func() {
		for {
			conn, err := listener.Accept()
			if err != nil {
				return
			}
			serving.Go(func() { serveEcho(conn, reads) })
		}
	})

	t.Cleanup(func() {
		listener.Close()
		serving.Wait()
	})
	return listener.Addr().String(), reads
}

// serveEcho sends the data from each read both on reads and back to the client.
func serveEcho(conn net.Conn, reads chan<- string) {
	defer conn.Close()

	buf := make([]byte, 1000)
	for {
		n, err := conn.Read(buf)
		if err != nil {
			return
		}
		reads <- string(buf[:n])
		conn.Write(buf[:n])
	}
}

// dial connects to a server through a new proxy.
func dial(t *testing.T, address string) (*Proxy, net.Conn) {
	t.Helper()
	p, err := NewProxy(address)
	require.NoError(t, err)
	t.Cleanup(p.Close)

	conn, err := net.Dial("tcp", p.Addr())
	require.NoError(t, err)
	t.Cleanup(func() { conn.Close() })
	return p, conn
}

// exchange sends text and checks that it is echoed back.
func exchange(t *testing.T, conn net.Conn, text string) {
	t.Helper()
	_, err := io.WriteString(conn, text)
	require.NoError(t, err)

	echo := make([]byte, len(text))
	_, err = io.ReadFull(conn, echo)
	require.NoError(t, err)
	require.Equal(t, text, string(echo))
}

// A client sends a byte during a network fault, and reads the echo after the fault has healed.
func TestFaults(t *testing.T) {
	for what, c := range map[string]struct {
		begin   func(*Proxy)
		arrives bool  // the server receives the byte during the fault
		after   error // the expected error from reading after Heal
	}{
		"swallow to the server": {func(p *Proxy) { p.Swallow(ToServer) }, false, sockets.ErrReset},
		"swallow to the client": {func(p *Proxy) { p.Swallow(ToClient) }, true, sockets.ErrReset},
		"swallow open":          {(*Proxy).SwallowOpen, false, sockets.ErrReset},
		"hold to the server":    {func(p *Proxy) { p.Hold(ToServer) }, false, nil},
		"hold to the client":    {func(p *Proxy) { p.Hold(ToClient) }, true, nil},
	} {
		t.Run(what, func(t *testing.T) {
			address, received := newServer(t)
			p, conn := dial(t, address)
			exchange(t, conn, "a")
			require.Equal(t, "a", Receive(t, received))

			c.begin(p)
			_, err := io.WriteString(conn, "b")
			require.NoError(t, err)
			if c.arrives {
				require.Equal(t, "b", Receive(t, received))
			}

			// No echo gets through while the fault lasts.
			require.NoError(t, conn.SetReadDeadline(time.Now().Add(50*time.Millisecond)))
			_, err = conn.Read(make([]byte, 1))
			require.ErrorContains(t, err, "timeout")
			require.Empty(t, received)

			p.Heal()
			require.NoError(t, conn.SetReadDeadline(time.Time{}))
			_, err = conn.Read(make([]byte, 1))
			require.ErrorIs(t, err, c.after)
		})
	}
}

// Delay, Jitter and Throttle slow an exchange down by at least the expected time.
func TestSlowNetwork(t *testing.T) {
	const least = 50 * time.Millisecond
	for what, begin := range map[string]func(*Proxy){
		"delay":    func(p *Proxy) { p.Delay(least / 2) },
		"jitter":   func(p *Proxy) { p.Jitter(least/2, least) },
		"throttle": func(p *Proxy) { p.Throttle(1000, ToServer) },
	} {
		t.Run(what, func(t *testing.T) {
			address, _ := newServer(t)
			p, conn := dial(t, address)
			begin(p)

			began := time.Now()
			exchange(t, conn, strings.Repeat("x", 50)) // a millisecond per byte when throttled
			require.GreaterOrEqual(t, time.Since(began), least)
		})
	}
}

// A packet's delay starts when it arrives, not when the previous packet is delivered.
func TestDelay_Flow(t *testing.T) {
	const delay = time.Hour
	l := NewLink("")
	l.Delay(delay)
	c := &conn{link: l, ctx: t.Context()}
	queue := make(chan packet, backlog)

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	sender, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	receiver, err := listener.Accept()
	require.NoError(t, err)
	defer receiver.Close()

	var reading sync.WaitGroup
	defer reading.Wait()
	defer sender.Close()
	reading.Go(func() { c.read(ToServer, receiver.(*net.TCPConn), queue) })

	for range 8 {
		_, err := io.WriteString(sender, "x")
		require.NoError(t, err)
		p := <-queue
		require.LessOrEqual(t, time.Until(p.due), delay)

		queue <- packet{data: p.data, due: p.due.Add(-delay)}
		_, ok := c.next(ToServer, queue) // must return immediately, or the test takes an hour
		require.True(t, ok)
	}
}
