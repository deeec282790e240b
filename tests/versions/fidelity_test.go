package versions

import (
	"testing"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/PumpkinSeed/locker/tests/simulation/fidelity"
)

// TestFidelity compares the in-memory etcd with every server version.
func TestFidelity(t *testing.T) {
	for _, s := range servers(t) {
		t.Run(s.version, func(t *testing.T) {
			cluster := etcdtest.New(t, etcdtest.Options{Members: 1, Etcd: []string{s.path}, Flags: fidelity.Flags})
			fidelity.Compare(t, cluster.Endpoints()[0], 100)
		})
	}
}
