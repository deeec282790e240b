package holds

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// A callback can't begin once the client is closing, because a Drain may already have decided not
// to wait for it.
func TestBeginCallback_Closing(t *testing.T) {
	run(t, func(t *testing.T, f *fixture) {
		h := f.hold("lock", nil /* quit */)
		f.close(ErrClosed)
		require.Nil(t, f.Drain(true /* onlyForCallbacks */))

		require.False(t, f.BeginCallback(h))
	})
}
