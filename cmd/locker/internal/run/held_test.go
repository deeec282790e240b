package run

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/lockertest"
)

// A run blames its lease only while it still holds all its locks. Once one is lost, it reports why,
// even if lockCtx hasn't been canceled yet.
func TestWhyOutOfTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		server := lockertest.NewServer(t)
		c := new(connect.Settings).NewConn(server.NewClient())
		kept := c.Locks.Lock("kept", "run", nil)
		deleted := c.Locks.Lock("deleted", "run", nil)
		h := &held{Conn: c, reports: []locker.Report{kept, deleted}, lockCtx: context.Background()}
		require.EqualError(t, h.whyOutOfTime(), "the lease was not renewed in time")

		server.Delete("deleted")
		<-deleted.Done

		err := h.whyOutOfTime()
		require.ErrorContains(t, err, "key was deleted or overwritten")
		require.True(t, isLockLoss(err))
	})
}
