package fidelity

import (
	"testing"

	"github.com/stretchr/testify/assert"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

func TestMain(m *testing.M) { etcdtest.Main(m) }

// TestFidelity runs the comparison against the newest etcd. tests/versions covers the older ones.
func TestFidelity(t *testing.T) {
	cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: Flags})
	Compare(t, cluster.Endpoints()[0], 16)
}

// Only an old etcd may report a different error, and only if both say that something is missing.
func TestSameError(t *testing.T) {
	noKey, noLease := rpctypes.ErrGRPCKeyNotFound, rpctypes.ErrGRPCLeaseNotFound

	newest := &pair{}
	assert.True(t, newest.sameError(noKey, noKey))
	assert.False(t, newest.sameError(noKey, noLease))

	old := &pair{old: true}
	assert.True(t, old.sameError(noKey, noLease))
	assert.False(t, old.sameError(noKey, rpctypes.ErrGRPCPermissionDenied))
	assert.False(t, old.sameError(nil, noKey))
}

func TestFirstDifference(t *testing.T) {
	want, got := firstDifference([]string{"a", "b", "c"}, []string{"a", "x", "y"})
	assert.Equal(t, "b", want)
	assert.Equal(t, "x", got)

	want, got = firstDifference([]string{"a"}, []string{"a", "b"})
	assert.Equal(t, "the end", want)
	assert.Equal(t, "b", got)
}
