package versions

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// supported reports whether a version is at least the minimum in docs/operations.md.
func supported(version string) bool {
	n := numbers(version)
	minor, patch := n[1], n[2]
	if minor == 5 && patch < 7 {
		return false
	}
	return slices.Compare(n, []int{3, 4, 20}) >= 0
}

// A lock can be released while the database is at its quota, on exactly the supported versions.
func TestReleaseAtTheQuota(t *testing.T) {
	const quota = 1 << 20
	for _, s := range servers(t) {
		t.Run(s.version, func(t *testing.T) {
			endpoints := etcdtest.New(t, etcdtest.Options{
				Members: 1,
				Etcd:    []string{s.path},
				Flags:   []string{fmt.Sprint("--quota-backend-bytes=", quota)},
			}).Endpoints()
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

			err = r.Unlock()
			if supported(s.version) {
				require.NoError(t, err)
			} else {
				require.ErrorIs(t, err, rpctypes.ErrNoSpace)
			}
		})
	}
}
