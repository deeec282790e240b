package simnet

import (
	"bytes"
	"net"
	"reflect"

	"google.golang.org/grpc"
)

// endpointsOf returns the endpoints of a connection that clientv3 has opened.
//
// An interceptor has no other way to tell which member a connection is for, so endpointsOf reads
// the private fields of gRPC and of clientv3's resolver. It panics if they change.
func endpointsOf(cc *grpc.ClientConn) (endpoints []string) {
	dialOptions := reflect.ValueOf(cc).Elem().FieldByName("dopts")
	builder := dialOptions.FieldByName("resolvers").Index(0)
	resolver := builder.Elem().Elem() // through the interface and the pointer

	all := resolver.FieldByName("endpoints")
	for i := range all.Len() {
		endpoints = append(endpoints, all.Index(i).String())
	}
	return endpoints
}

// An idleConn makes gRPC report that it is connected. It discards what is written to it, and
// delivers only the server's HTTP/2 settings.
type idleConn struct {
	net.Conn // a pipe that nothing is written to, so that Read blocks until Close
	settings *bytes.Reader
}

func newIdleConn() idleConn {
	pipe, _ := net.Pipe()
	emptySettingsFrame := []byte{0, 0, 0, 4, 0, 0, 0, 0, 0}
	return idleConn{Conn: pipe, settings: bytes.NewReader(emptySettingsFrame)}
}

func (c idleConn) Read(p []byte) (int, error) {
	if c.settings.Len() > 0 {
		return c.settings.Read(p)
	}
	return c.Conn.Read(p)
}

func (idleConn) Write(p []byte) (int, error) { return len(p), nil }
