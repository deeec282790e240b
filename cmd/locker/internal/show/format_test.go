package show

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// A lease ID has the format that etcdctl prints and accepts.
func TestHex(t *testing.T) {
	require.Equal(t, "0d5d5a40a1bb8dc9", Lease(0x0d5d5a40a1bb8dc9))
	require.Equal(t, "0", Lease(0))
}

func TestRemaining(t *testing.T) {
	const day = 24 * time.Hour
	for d, want := range map[time.Duration]string{
		0:                         "0s",
		59 * time.Second:          "59s",
		time.Minute:               "1m00s",
		time.Hour - time.Second:   "59m59s",
		2*time.Hour - time.Second: "1h59m",
		day - time.Second:         "23h59m",
		day:                       "1d00h",
		100*day - time.Second:     "99d23h",
		100 * day:                 "100d",
		365 * day:                 "365d",
	} {
		require.Equal(t, want, Remaining(d))
	}
}
