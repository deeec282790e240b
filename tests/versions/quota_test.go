package versions

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

// supported reports whether a version is at least the minimum in docs/operations.md.
func supported(version string) bool {
	n := numbers(version)
	return slices.Compare(n, []int{3, 4, 20}) >= 0 && (n[1] != 5 || n[2] >= 7)
}

// A lock can be released while the database is at its quota, on exactly the supported versions.
func TestReleaseAtTheQuota(t *testing.T) {
	const quota = 1 << 20
	for _, s := range servers(t) {
		t.Run(s.version, func(t *testing.T) {
			endpoints := etcdtest.New(t, etcdtest.Options{Members: 1, Etcd: []string{s.path}, Flags: []string{fmt.Sprint("--quota-backend-bytes=", quota)}}).Endpoints()
			c, err := locker.New(endpoints, 10, ttl, context.Background())
			require.NoError(t, err)
			defer c.Close()
			r := c.Lock("name", "value", nil)
			require.NoError(t, r.Err)

			etcd := etcdtest.Connect(t, endpoints)
			for err == nil { // with less than a page per put, only a full database rejects one
				_, err = etcd.Put(t.Context(), "filler", strings.Repeat("x", 3000))
			}
			require.ErrorIs(t, err, rpctypes.ErrNoSpace)
			require.ErrorIs(t, c.Lock("other", "value", nil).Err, rpctypes.ErrNoSpace)

			if err := r.Unlock(); supported(s.version) {
				require.NoError(t, err)
			} else {
				require.ErrorIs(t, err, rpctypes.ErrNoSpace)
			}
		})
	}
}
