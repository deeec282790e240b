package everyday

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker"
	"github.com/PumpkinSeed/locker/internal/simnet"
)

// Clients that move away from a slow member, and later return to it, close the streams that they
// replace. A holder keeps one for its keepalives and one for its watches.
func TestStreams_ReplacedOnesAreClosed(t *testing.T) {
	simnet.Run(t, func(t *testing.T) {
		cluster := newVirtualCluster(t, situation{})
		w := newWorld(t, cluster, anonymous)
		clients := make([]locker.Client, 12)
		for i := range clients {
			clients[i] = w.connectRival(subjects, 15*time.Second)
			require.NoError(t, clients[i].Lock(w.newName(), ours, nil).Err)
		}

		for _, lag := range []time.Duration{0, slowLag, 0} {
			cluster.slowDown(w.follower(), lag)
			end := time.Now().Add(90 * time.Second)
			for time.Now().Before(end) {
				for _, c := range clients {
					require.NoError(t, c.Lock(w.newName(), ours, nil).Unlock())
				}
				time.Sleep(3 * time.Second)
			}

			require.EqualValues(t, 2*len(clients), cluster.streams.Load(), "with a lag of %v", lag)
		}
	})
}
