package dial

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"net/url"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
)

// Most of these tests depend on timing, so they run in virtual time under testing/synctest.

const ms = time.Millisecond

// newConns returns n connections that share a dialer, and their server ends, which discard
// everything they receive.
func newConns(t *testing.T, n int) (conns []*conn, servers []net.Conn) {
	d := newDialer()
	for range n {
		c, server := addConn(t, d)
		conns, servers = append(conns, c), append(servers, server)
	}
	return conns, servers
}

func addConn(t *testing.T, d *dialer) (*conn, net.Conn) {
	client, server := net.Pipe()
	go io.Copy(io.Discard, server)
	t.Cleanup(func() { client.Close(); server.Close() })
	return d.add(client), server
}

func write(t *testing.T, c *conn) {
	t.Helper()
	_, err := c.Write([]byte("x"))
	require.NoError(t, err)
}

// respond sends a byte from the server and reads it on c.
func respond(t *testing.T, c *conn, server net.Conn) {
	t.Helper()
	go server.Write([]byte("y"))
	_, err := c.Read(make([]byte, 1))
	require.NoError(t, err)
}

// writeUntilClosed keeps writing to an unresponsive connection, and returns how long the dialer
// took to close it.
func writeUntilClosed(c *conn) time.Duration {
	start := time.Now()
	for {
		if _, err := c.Write([]byte("x")); err != nil {
			return time.Since(start)
		}
		time.Sleep(probeDelay)
	}
}

func TestConn_IsClosedWhenUnresponsive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conns, servers := newConns(t, 3)
		unresponsive, healthy, idle := conns[0], conns[1], conns[2]
		write(t, idle)
		write(t, unresponsive)
		time.Sleep(probeDelay)
		write(t, unresponsive)
		for range 10 {
			time.Sleep(minReadTimeout / 10)
			require.Contains(t, unresponsive.dialer.conns, unresponsive)
			write(t, healthy)
			respond(t, healthy, servers[1])
		}
		_, err := unresponsive.Conn.Write([]byte("x"))
		require.ErrorIs(t, err, io.ErrClosedPipe, "closed by a write to another connection")
		write(t, healthy)
		write(t, idle)
	})
}

// The delays match the intervals at which package request hedges.
func TestConn_IsClosedAfterOneHedgedRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conns, servers := newConns(t, 1)
		c := conns[0]
		write(t, c)
		respond(t, c, servers[0])
		for _, delay := range []time.Duration{1, 25, 50, 100, 200, 400} {
			time.Sleep(delay * ms)
			write(t, c)
		}
		time.Sleep(800 * ms)
		_, err := c.Write([]byte("x"))
		require.Error(t, err)
	})
}

func TestConn_StaysOpenAfterBeingIdle(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conns, servers := newConns(t, 2)
		idle, busy := conns[0], conns[1]
		write(t, idle) // two back-to-back writes don't start the read timeout
		write(t, idle)
		for range 20 {
			time.Sleep(200 * ms)
			write(t, busy)
			respond(t, busy, servers[1])
		}
		write(t, idle) // starts the read timeout
		time.Sleep(minReadTimeout / 2)
		write(t, busy)
		respond(t, idle, servers[0])
	})
}

func TestDialer_WaitsLongerForAnUnresponsiveCluster(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDialer()
		for _, readTimeout := range []time.Duration{1, 2, 4, 8, 8} {
			c, _ := addConn(t, d)
			require.Equal(t, readTimeout*time.Second+probeDelay, writeUntilClosed(c))
		}
		unresponsive, _ := addConn(t, d)
		healthy, server := addConn(t, d)
		respond(t, healthy, server) // may be part of the handshake
		require.Equal(t, maxReadTimeout, d.readTimeout)
		time.Sleep(handshakeTime + ms)
		respond(t, healthy, server)
		require.Equal(t, minReadTimeout+probeDelay, writeUntilClosed(unresponsive))
	})
}

func TestDialer_OpensUnixSockets(t *testing.T) {
	d := newDialer()
	path := t.TempDir() + "/s"
	l, err := net.Listen("unix", path)
	require.NoError(t, err)
	defer l.Close()
	for _, address := range []string{"unix:" + path, "unix://" + path} {
		c, err := d.dial(t.Context(), address)
		require.NoError(t, err, address)
		c.Close()
	}
	require.Empty(t, d.conns)
}

func TestDialer_TriesAllAddressesOfAHost(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	_, port, err := net.SplitHostPort(l.Addr().String())
	require.NoError(t, err)
	d := newDialer()
	d.lookup = func(context.Context, string) ([]string, error) { return []string{"127.0.0.2", "127.0.0.1"}, nil }
	require.NotEqual(t, d.resolve(t.Context(), "etcd", port)[0], d.resolve(t.Context(), "etcd", port)[0])
	for range 2 {
		c, err := d.dial(t.Context(), "etcd:"+port)
		require.NoError(t, err)
		require.Equal(t, l.Addr(), c.RemoteAddr())
		c.Close()
	}
}

func TestDialer_ConnectsThroughAProxy(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	d := newDialer()
	d.proxy = func(r *http.Request) (*url.URL, error) {
		return &url.URL{Scheme: "http", User: url.UserPassword("user", "secret"), Host: l.Addr().String()}, nil
	}
	for _, response := range []string{"HTTP/1.1 200 Connection established\r\n\r\nfrom etcd", "HTTP/1.1 502 Bad Gateway\r\n\r\n", "", "nothing"} {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		requests := make(chan *http.Request, 1)
		go func() {
			server, err := l.Accept()
			if err != nil {
				return
			}
			r, _ := http.ReadRequest(bufio.NewReader(server))
			requests <- r
			if response == "nothing" {
				cancel()
				io.Copy(io.Discard, server)
			}
			io.WriteString(server, response)
			server.Close()
		}()
		c, err := d.dial(ctx, "etcd.invalid:2379")
		r := <-requests
		require.Equal(t, "CONNECT etcd.invalid:2379", r.Method+" "+r.Host)
		require.Equal(t, "Basic dXNlcjpzZWNyZXQ=", r.Header.Get("Proxy-Authorization"))
		switch response {
		case "":
			require.ErrorContains(t, err, "connect through proxy "+l.Addr().String()+": unexpected EOF")
		case "nothing":
			require.ErrorContains(t, err, context.Canceled.Error())
		case "HTTP/1.1 502 Bad Gateway\r\n\r\n":
			require.ErrorContains(t, err, "502 Bad Gateway")
		default:
			require.NoError(t, err)
			got, err := io.ReadAll(c)
			require.NoError(t, err)
			require.Equal(t, "from etcd", string(got))
			require.Equal(t, "etcd.invalid:2379", c.RemoteAddr().String(), "the address of the member, not of the proxy")
			c.Close()
		}
	}
	require.Empty(t, d.conns)
}

// A busy process may not read a response until seconds after it arrives.
func TestConn_StaysOpenWithAnUnreadResponse(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	for _, responded := range []bool{true, false} {
		raw, err := net.Dial("tcp", l.Addr().String())
		require.NoError(t, err)
		server, err := l.Accept()
		require.NoError(t, err)
		defer server.Close()
		c := newDialer().add(raw)
		defer c.Close()
		write(t, c)
		if responded {
			_, err = server.Write([]byte("y"))
			require.NoError(t, err)
			socket, err := raw.(*net.TCPConn).SyscallConn()
			require.NoError(t, err)
			require.NoError(t, socket.Read(func(uintptr) bool { return unread(raw) })) // waits for the response
		}
		c.dialer.mu.Lock()
		c.probed = time.Now().Add(-minReadTimeout)
		c.dialer.mu.Unlock()
		_, err = c.Write([]byte("x"))
		if responded {
			require.NoError(t, err)
		} else {
			require.Error(t, err)
			_, err = c.Read(make([]byte, 1))
			require.ErrorContains(t, err, l.Addr().String())
		}
	}
}

// A server may send an error and close the connection while the client is still writing. The write
// error must not hide the server's error.
func TestConn_ReadReturnsWhyTheConnectionIsClosed(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer l.Close()
	for _, reason := range []string{"", "certificate required"} {
		raw, err := net.Dial("tcp", l.Addr().String())
		require.NoError(t, err)
		c := newDialer().add(raw)
		defer c.Close()
		server, err := l.Accept()
		require.NoError(t, err)
		_, err = io.WriteString(server, reason)
		require.NoError(t, err)
		server.Close()
		for err = nil; err == nil; _, err = raw.Write([]byte("x")) {
		}
		require.ErrorIs(t, err, syscall.EPIPE)
		write(t, c)
		got, err := io.ReadAll(c)
		require.Equal(t, reason, string(got))
		if reason == "" {
			require.ErrorIs(t, err, errClosedWithoutResponse)
		}
		require.NoError(t, raw.Close())
		_, err = c.Read(make([]byte, 1))
		require.ErrorIs(t, err, errUnresponsive, "closed by the dialer or by gRPC")
	}
}

// After a restart, etcd may take seconds to log in all its clients.
func TestConn_StaysOpenDuringALogin(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		conns, _ := newConns(t, 1)
		d := conns[0].dialer
		request := func(context.Context, string, any, any, *grpc.ClientConn, ...grpc.CallOption) error {
			for range 100 {
				write(t, conns[0])
				time.Sleep(probeDelay * 4)
			}
			return nil
		}
		require.NoError(t, d.intercept(t.Context(), "Authenticate", nil, &pb.AuthenticateResponse{}, nil, request))
		_, err := conns[0].Write([]byte("x"))
		require.Error(t, err, "with no login in progress, an unresponsive connection should be closed")
	})
}
