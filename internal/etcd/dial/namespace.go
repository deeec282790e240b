package dial

import (
	"fmt"
	"reflect"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/namespace"
	"go.etcd.io/etcd/client/v3/ordering"
)

// The KV implementations that [NamespaceOf] recognizes.
var (
	plainKVType     = reflect.TypeOf(clientv3.NewKVFromKVClient(nil, nil))
	orderingKVType  = reflect.TypeOf(ordering.NewKV(nil, nil))
	namespaceKVType = reflect.TypeOf(namespace.NewKV(nil, ""))
)

// NamespaceOf returns the prefix that clientv3's namespace package adds to an etcd client's keys,
// or "" if the client has no namespace.
//
// A [Source] has raw gRPC connections, which bypass any wrappers around the client's KV, so the
// caller must add the prefix itself. The ordering package's wrapper can be bypassed safely, because
// reads go to a quorum. Any other wrapper can't be emulated, and is reported as an error.
func NamespaceOf(cli *clientv3.Client) (prefix string, err error) {
	for kv := reflect.ValueOf(cli.KV); !hasType(kv, plainKVType); kv = wrappedKV(kv) {
		supported := hasType(kv, orderingKVType) || hasType(kv, namespaceKVType)
		if !supported || isNilPointer(kv.Interface()) {
			return "", fmt.Errorf("locker: etcd client's KV (%T) includes an unsupported wrapper "+
				"that locker would bypass: call NewFromClient before you set the wrapper, "+
				"and use WithPrefix if it adds a prefix", cli.KV)
		}

		if hasType(kv, namespaceKVType) {
			inner, ok := prefixOf(kv)
			if !ok {
				return "", fmt.Errorf("locker: cannot read the namespace prefix of the etcd client (%T): "+
					"pass the client without the namespace and use WithPrefix", cli.KV)
			}
			prefix = inner + prefix // the innermost namespace's prefix comes first in a key
		}
	}
	return prefix, nil
}

// hasType reports whether v has type t. Unlike v.Type, it accepts the value of a nil interface.
func hasType(v reflect.Value, t reflect.Type) bool { return v.IsValid() && v.Type() == t }
