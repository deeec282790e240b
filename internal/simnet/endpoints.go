package simnet

import (
	"reflect"

	"google.golang.org/grpc"
)

// endpointsOf returns the endpoints of a connection that clientv3 has opened: all of them for its
// own connection, and one for a connection from its Dial method.
//
// An interceptor has no other way to tell which member a connection is for, so endpointsOf reads
// the private fields of gRPC and of clientv3's resolver. It panics if they change.
func endpointsOf(cc *grpc.ClientConn) (endpoints []string) {
	resolver := reflect.ValueOf(cc).Elem().FieldByName("dopts").FieldByName("resolvers").Index(0).Elem().Elem()
	all := resolver.FieldByName("endpoints")
	for i := range all.Len() {
		endpoints = append(endpoints, all.Index(i).String())
	}
	return endpoints
}
