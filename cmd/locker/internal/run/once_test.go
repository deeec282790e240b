package run

import (
	"context"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/job"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/state"
	"github.com/PumpkinSeed/locker/lockertest"
)

// If a signal kills a job's command, the run records the failure, but an unresponsive etcd delays
// its exit by no more than cleanupTimeout in total.
func TestRunOnce_KilledBySignal(t *testing.T) {
	for _, frozen := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			server := lockertest.NewServer(t)
			c := new(connect.Settings).NewConn(server.NewClient())
			r := c.Locks.Lock("job", "cron", nil)
			require.NoError(t, r.Err)
			h := held{Conn: c, reports: []locker.Report{r}, lost: context.Background(), job: job.Job{Name: "job"}, failed: true}
			if frozen {
				server.Freeze()
				defer server.Thaw()
			}
			began := time.Now()
			killed := exit.BySignal(syscall.SIGKILL)
			require.Equal(t, killed, h.runOnce(Options{names: []string{"job"}, tick: began}, func() error { return killed }))
			require.NoError(t, h.releaseAll())
			require.LessOrEqual(t, time.Since(began), cleanupTimeout)
			if !frozen {
				j, err := state.Job(t.Context(), new(connect.Settings).NewConn(server.NewClient()), "job")
				require.NoError(t, err)
				require.NotEmpty(t, j.Failing())
			}
		})
	}
}
