package dial

import (
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/credentials"
)

// This file reads the private state of a program's etcd client. It never writes any.

// configOf returns the configuration that an etcd client was created with, except for its
// endpoints. The configuration is private, so configOf returns nil if a version of clientv3 stores
// it differently.
func configOf[Client any](etcd *Client) *clientv3.Config {
	config := new(clientv3.Config)
	to := reflect.ValueOf(config).Elem()
	for _, private := range reflect.ValueOf(etcd).Elem().Fields() {
		if private.Type() != to.Type() {
			continue
		}
		for field, value := range reflect.NewAt(to.Type(), private.Addr().UnsafePointer()).Elem().Fields() {
			if !field.IsExported() {
				return nil
			}
			if field.Name != "Endpoints" { // clientv3 3.5 changes them under its own mutex
				to.FieldByIndex(field.Index).Set(value)
			}
		}
		return config
	}
	return nil
}

// bundleOf returns the credentials that attach an etcd client's current auth token. It returns nil
// if the client has none, or if a version of clientv3 stores them differently.
func bundleOf(etcd *clientv3.Client) credentials.PerRPCCredentials {
	type bundle interface {
		PerRPCCredentials() credentials.PerRPCCredentials
	}
	b, _ := privateField[bundle](reflect.ValueOf(etcd).Elem(), "authTokenBundle")
	if b == nil {
		return nil
	}
	return b.PerRPCCredentials()
}

// transportOf returns the transport credentials of a connection, which decide whether it uses TLS.
// It reports false if a version of gRPC stores them differently.
//
// Nothing else tells: clientv3 chooses them by the first endpoint that it is created with, and
// keeps no trace of that after Sync or SetEndpoints.
func transportOf[Conn any](cc *Conn) (credentials.TransportCredentials, bool) {
	return privateField[credentials.TransportCredentials](reflect.ValueOf(cc).Elem(), "dopts", "copts", "TransportCredentials")
}

// privateField follows a path of field names from an addressable struct. It reports false unless
// that leads to a field whose type is assignable to T.
func privateField[T any](v reflect.Value, path ...string) (value T, ok bool) {
	for _, name := range path {
		if v.Kind() != reflect.Struct {
			return value, false
		}
		v = v.FieldByName(name)
	}
	if !v.IsValid() || !v.Type().AssignableTo(reflect.TypeFor[T]()) {
		return value, false
	}

	readable := reflect.NewAt(v.Type(), v.Addr().UnsafePointer()).Elem()
	value, _ = readable.Interface().(T) // fails only for a nil interface
	return value, true
}
