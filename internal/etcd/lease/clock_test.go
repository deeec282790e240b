package lease

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/syncutil"
)

// suspended is the total simulated machine suspension, in nanoseconds. All tests share it.
var suspended atomic.Int64

// Only Go's monotonic clock is virtual in a synctest bubble, so base now on that clock.
func init() { now = func() time.Duration { return monotonic() + time.Duration(suspended.Load()) } }

// Suspend simulates a machine that resumes d after the lease's deadline. It doesn't report the
// loss.
func (l *Lease) Suspend(d time.Duration) { l.deadline.Store(int64(now() - d)) }

func TestSinceBoot_Runs(t *testing.T) {
	start, boot := time.Now(), sinceBoot()
	for time.Since(start) < 2*ms {
	}
	require.GreaterOrEqual(t, sinceBoot()-boot, ms)
}

func TestLease_LostWhileTheMachineWasSuspended(t *testing.T) {
	const trusted = 54 * time.Second // a TTL of one minute, minus the margin
	for _, c := range []struct {
		name      string
		after     time.Duration // since the grant; keepalives are due every 20 s
		suspended time.Duration
		lost      bool
	}{
		{"for a short time", 10 * time.Second, 30 * time.Second, false},
		{"until shortly before the deadline", 10 * time.Second, trusted - 12*time.Second, false},
		{"before a renewal", 10 * time.Second, trusted - 10*time.Second, true},
		{"after renewals", 70 * time.Second, trusted - 10*time.Second, true},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				l := startLease(t, time.Minute, &fakeLeases{})
				time.Sleep(c.after)

				suspended.Add(int64(c.suspended))
				require.Equal(t, !c.lost, l.Remaining() > 0, "Remaining should reflect the suspension immediately")

				synctest.Sleep(maxSleep)
				require.Equal(t, c.lost, syncutil.Closed(l.ctx.Done()), "a loss should be reported within a second")
				if !c.lost {
					survives(t, l, time.Minute)
				}
			})
		})
	}
}

func TestLease_SuspensionDuringARenewalCounts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLeaseOn(t, newConn(t, &fakeLeases{}), time.Minute)
		synctest.Wait() // a renewer that starts late would find the lease due

		const trustedSeconds = 54 // the TTL minus the margin
		sent := now()
		for range trustedSeconds {
			require.NoError(t, l.extend(sent, time.Minute))
			suspended.Add(int64(time.Second))
		}

		require.Error(t, l.extend(sent, time.Minute))
		require.False(t, l.Alive())
	})
}

// BenchmarkAlive measures Alive, which accounts for nearly all the cost of Report.Held.
func BenchmarkAlive(b *testing.B) {
	virtual := now
	now = sinceBoot
	defer func() { now = virtual }()

	l := newLeaseOn(b, newConn(b, &fakeLeases{}), time.Hour)
	require.NoError(b, l.extend(now(), time.Hour))

	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			l.Alive()
		}
	})
}
