package request

import (
	"fmt"
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"
)

// The types that NamespaceOf knows.
var (
	unwrapped   = reflect.TypeOf(clientv3.NewKVFromKVClient(nil, nil))
	ordered     = reflect.TypeOf(ordering.NewKV(nil, nil))
	inNamespace = reflect.TypeOf(namespace.NewKV(nil, ""))
)

// NamespaceOf returns the prefix that etcd's package namespace adds to the keys of an etcd client,
// or "" without a namespace.
//
// This package sends its requests over the connection of the etcd client. Wrappers around the
// client's KV do not see these requests, so this package must add the prefix itself. It does not
// need etcd's package ordering, because it reads from a quorum. It cannot do the work of other
// wrappers, for which NamespaceOf returns an error.
func NamespaceOf(cli *clientv3.Client) (prefix string, err error) {
	for v := reflect.ValueOf(cli.KV); ; {
		switch {
		case v.IsValid() && v.Type() == unwrapped:
			return prefix, nil
		case !v.IsValid() || v.Type() != ordered && v.Type() != inNamespace || v.IsNil():
			return "", fmt.Errorf("locker: etcd client's KV (%T) includes an unsupported wrapper that locker would bypass: "+
				"call NewFromClient before you set the wrapper, and use WithPrefix if it adds a prefix", cli.KV)
		}
		if v.Type() == inNamespace {
			// The wrapper has no method for its prefix. Keys begin with the prefix of the innermost
			// namespace.
			pfx := v.Elem().FieldByName("pfx")
			if pfx.Kind() != reflect.String {
				return "", fmt.Errorf("locker: cannot read the namespace prefix of the etcd client (%T): pass the client without the namespace "+
					"and use WithPrefix", cli.KV)
			}
			prefix = pfx.String() + prefix
		}
		v = v.Elem().Field(0).Elem() // the wrapped KV
	}
}
