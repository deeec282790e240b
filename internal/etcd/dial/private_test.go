package dial

import (
	"reflect"
	"testing"

	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/credentials"
)

// The types in this file imitate how other versions of clientv3 might store their state.

type pointerBundle struct{ authToken *sharedAuthToken }

func (b *pointerBundle) PerRPCCredentials() credentials.PerRPCCredentials { return b.authToken }

func TestBundleOf_StoredDifferently(t *testing.T) {
	type client struct{ authTokenBundle *pointerBundle }
	require.Empty(t, authTokenIn(bundleOf(&client{})))
	require.Empty(t, authTokenIn(bundleOf(&client{authTokenBundle: &pointerBundle{}})))
	require.Empty(t, authTokenIn(bundleOf(&struct{ *client }{client: nil})))
	require.Empty(t, authTokenIn(bundleOf(&struct{ authTokenBundle int }{authTokenBundle: 1})))

	authToken := new(sharedAuthToken)
	require.Same(t, authToken, bundleOf(&client{authTokenBundle: &pointerBundle{authToken}}))
}

// NamespaceOf returns either the whole prefix or an error.
func TestNamespaceOf_StoredDifferently(t *testing.T) {
	type (
		reordered struct {
			pfx string
			clientv3.KV
		}
		retyped struct {
			clientv3.KV
			pfx []byte
		}
		next    interface{ clientv3.KV }
		renamed struct {
			pfx string
			next
		}
		nested struct{ *reordered }
	)

	original := namespaceKVType
	defer func() { namespaceKVType = original }()

	plain := clientv3.NewKVFromKVClient(nil, nil)
	inner := &reordered{pfx: "a/", KV: plain}
	for _, test := range []struct {
		name string
		kv   clientv3.KV
		want string // empty for an error
	}{
		{"reordered fields", &reordered{pfx: "b/", KV: inner}, "a/b/"},
		{"another prefix type", &retyped{KV: plain, pfx: []byte("a/")}, ""},
		{"renamed KV", &renamed{pfx: "b/", next: inner}, ""},
		{"not a pointer", *inner, ""},
		{"nil pointer", (*reordered)(nil), ""},
		{"nil KV", &reordered{pfx: "a/"}, ""},
		{"embedded pointer", &nested{inner}, "a/"},
		{"nil embedded pointer", &nested{}, ""},
	} {
		t.Run(test.name, func(t *testing.T) {
			namespaceKVType = reflect.TypeOf(test.kv)
			prefix, err := NamespaceOf(&clientv3.Client{KV: test.kv})
			require.Equal(t, test.want, prefix)
			require.Equal(t, test.want == "", err != nil, "error: %v", err)
		})
	}
}
