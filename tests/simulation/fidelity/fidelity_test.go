package fidelity

import (
	"testing"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

func TestMain(m *testing.M) { etcdtest.Main(m) }

// TestFidelity runs the comparison against the newest etcd. tests/versions covers the older ones.
func TestFidelity(t *testing.T) {
	cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Flags: Flags})
	Compare(t, cluster.Endpoints()[0], 16)
}
