package protocol

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// With a 1.9 s round trip, granting the lease leaves only 100 ms of the timeout for identifying the
// members. Start must still return in time.
func TestStart_EndsWithinTheTimeout(t *testing.T) {
	runWith(t, 3, func(t *testing.T, etcd *server) {
		began := time.Now()
		etcd.newClientAt("a", 950*time.Millisecond)
		require.LessOrEqual(t, time.Since(began), timeout)
	})
}
