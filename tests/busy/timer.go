package main

import (
	"context"
	"net"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
)

// A sendTimer measures the time from when a keepalive is passed to gRPC until gRPC next writes to
// the network.
type sendTimer struct {
	queued  atomic.Pointer[time.Time] // nil unless a keepalive is waiting for that write
	sent    atomic.Int64
	delayed atomic.Int64 // by more than maxSendDelay
}

func (t *sendTimer) dialOptions() []grpc.DialOption {
	return []grpc.DialOption{grpc.WithChainStreamInterceptor(t.openStream), grpc.WithContextDialer(t.dial)}
}

func (t *sendTimer) openStream(
	ctx context.Context, desc *grpc.StreamDesc, cc *grpc.ClientConn, method string,
	open grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := open(ctx, desc, cc, method, opts...)
	if err != nil || !strings.HasSuffix(method, "/LeaseKeepAlive") {
		return stream, err
	}
	return timedStream{stream, t}, nil
}

func (t *sendTimer) dial(ctx context.Context, address string) (net.Conn, error) {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	return timedConn{conn, t}, nil
}

// A timedStream starts the timer when it is given a keepalive.
type timedStream struct {
	grpc.ClientStream
	timer *sendTimer
}

func (s timedStream) SendMsg(m any) error {
	s.timer.queued.CompareAndSwap(nil, new(time.Now()))
	return s.ClientStream.SendMsg(m)
}

// A timedConn stops the timer when it writes.
type timedConn struct {
	net.Conn
	timer *sendTimer
}

func (c timedConn) Write(p []byte) (int, error) {
	queued := c.timer.queued.Swap(nil)
	if queued != nil {
		c.timer.sent.Add(1)
		if time.Since(*queued) > maxSendDelay {
			c.timer.delayed.Add(1)
		}
	}
	return c.Conn.Write(p)
}
