package cli

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

const day = 24 * time.Hour

func TestDuration(t *testing.T) {
	for text, want := range map[string]time.Duration{
		"0":       0,
		"26":      26 * time.Second,
		"1.5":     1500 * time.Millisecond,
		"-1":      -time.Second,
		"1m30s":   90 * time.Second,
		"0d":      0,
		"1d":      day,
		"+7d":     7 * day,
		"1.5d":    36 * time.Hour,
		"1d12h":   36 * time.Hour,
		"-1d12h":  -36 * time.Hour,
		"2w":      14 * day,
		"1w1d1ms": 8*day + time.Millisecond,
		"106751d": 106751 * day,
	} {
		var d Duration
		require.NoError(t, d.Set(text), text)
		require.Equal(t, want, time.Duration(d), text)
	}

	for _, text := range []string{
		"", "-", "d", ".d", "1dh", "1d0", "1d12", "1d-1h", "1d1d", "1d1w", "1 d", "1day", "1,5d", "1y", "inf",
		"106752d", "106751d24h", "99999w", // too long for a time.Duration
	} {
		require.ErrorContains(t, new(Duration).Set(text), "24h or 7d", text)
	}
}

func TestDuration_DaysEqualHours(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 1000 {
		weeks := random.IntN(1000)
		days := random.IntN(1000)
		rest := random.N(2 * day)

		var d Duration
		require.NoError(t, d.Set(fmt.Sprintf("%dw%dd%v", weeks, days, rest)))
		require.Equal(t, time.Duration(7*weeks+days)*day+rest, time.Duration(d))
	}
}

// Go's durations keep their meaning, and an overflow never flips the sign.
func FuzzDuration(f *testing.F) {
	for _, text := range []string{"1h30m", "-5", "1w2d3h", "15250w1d23h", "1µs"} {
		f.Add(text)
	}

	f.Fuzz(func(t *testing.T, text string) {
		var d Duration
		err := d.Set(text)
		if want, goErr := time.ParseDuration(text); goErr == nil {
			require.NoError(t, err)
			require.Equal(t, want, time.Duration(d))
		}
		require.True(t, d == 0 || (d < 0) == (text[0] == '-'))
	})
}
