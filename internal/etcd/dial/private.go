package dial

import (
	"context"
	"reflect"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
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

// authTokenOf returns an etcd client's current auth token. That is private too, so the result is ""
// if a version of clientv3 stores it differently.
func authTokenOf(etcd *clientv3.Client) string {
	private := reflect.ValueOf(etcd).Elem().FieldByName("authTokenBundle")
	if !private.IsValid() {
		return ""
	}
	bundle, ok := reflect.NewAt(private.Type(), private.Addr().UnsafePointer()).Elem().Interface().(interface {
		PerRPCCredentials() credentials.PerRPCCredentials
	})
	if !ok {
		return ""
	}
	metadata, _ := bundle.PerRPCCredentials().GetRequestMetadata(context.Background()) // empty after an error
	return metadata[rpctypes.TokenFieldNameGRPC]
}
