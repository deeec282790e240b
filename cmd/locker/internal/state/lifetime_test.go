package state

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A silent etcd delays the list by two seconds, whatever the number of leases. The list shows the
// locks without them, too.
func TestLifetimesOf_Silence(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		etcd := server.Etcd()
		server.Freeze()
		defer server.Thaw()
		var held []Holder
		for i := range 3 * leasesAtOnce {
			held = append(held, Holder{Holder: locker.Holder{Lease: int64(i + 1)}})
		}
		began := time.Now()
		require.Empty(t, LifetimesOf(t.Context(), etcd, held))
		require.Equal(t, leasesWithin, time.Since(began))
	})
}
