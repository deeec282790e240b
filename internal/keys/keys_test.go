package keys

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Only the slots of a semaphore share a queue. Names that merely resemble slots do not.
func TestQueueOf(t *testing.T) {
	require.Equal(t, "a/#3/.slots", QueueOf("a/#3/.slots/#12"))

	for _, name := range []string{
		"a", "a/.slots", "a/.slots/#", "a/.slots/#x", "a/.slots/#01", "a/.slots/#+1", "a/.slots/#-1",
		"a/.slots/#1/", "a/#1",
	} {
		require.Equal(t, name, QueueOf(name))
	}
}
