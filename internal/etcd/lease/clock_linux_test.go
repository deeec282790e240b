package lease

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

func TestSinceBoot_IsTheBootClock(t *testing.T) {
	boot := func() time.Duration {
		var ts unix.Timespec
		require.NoError(t, unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts))
		return time.Duration(ts.Nano())
	}

	for range 10_000 {
		before := boot()
		got := sinceBoot()
		require.GreaterOrEqual(t, got, before)
		require.Less(t, got, boot()+maxReadingAge)
	}
}

func TestReading_Valid(t *testing.T) {
	for _, c := range []struct {
		name            string
		monotonic, wall time.Duration // since the reading
		valid           bool
	}{
		{"immediately", 0, 0, true},
		{"a moment later", ms / 2, ms / 2, true},
		{"too late", ms, ms, false},
		{"suspended", ms / 2, time.Minute, false},
		{"suspended, wall clock set back by less", ms / 2, 3 * ms, false},
		{"suspended, wall clock set back by the same amount", 2 * ms, 2 * ms, false},
		{"wall clock set back", ms / 2, -time.Hour, false},
	} {
		r := reading{boot: time.Hour, monotonic: time.Minute, wall: 1000 * time.Hour}
		require.Equal(t, c.valid, r.valid(r.monotonic+c.monotonic, r.wall+c.wall), c.name)
	}
}
