package top

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// However a series of keys is split across reads, it yields the actions of exactly those keys.
func TestKeyboard_AnySplit(t *testing.T) {
	all := append(slices.Sorted(maps.Keys(bindings)),
		"\x1bOQ", "\x1bOq", "\x1bO2Q", "\x1b[1;2Q", "\x1b[Q", "\x1b[2 q", "\x1b[1;2;3;4;5;6;7q", "\x1b[[B",
		"\x1bq", "\x1bQ", "\x1b\x1bOQ", "\x1b(Q", "\x1bNq", "\x1bP1$r2 q\x1b\\", "\x1b]0;quit\a", "x", "ё", "\r")
	random := rand.New(rand.NewPCG(1, 1))

	for range 2000 {
		var input string
		var want, got []action
		for range 1 + random.IntN(8) {
			key := all[random.IntN(len(all))]
			input += key
			if bindings[key] != none {
				want = append(want, bindings[key])
			}
		}

		var k keyboard
		now := time.Now()
		for rest := input; rest != ""; {
			n := 1 + random.IntN(min(len(rest), 6))
			got = append(got, k.decode(rest[:n], now)...)
			rest = rest[n:]
			now = now.Add(300 * time.Millisecond)
		}
		require.Equal(t, want, got, "%q", input)
	}
}

func TestKeyboard_LoneEscape(t *testing.T) {
	var k keyboard
	now := time.Now()
	require.Equal(t, []action{lineUp, lineDown}, k.decode("\x1bOA\x1bOB\x1b", now))
	require.Equal(t, []action{quit}, k.decode("q", now.Add(2*escapeTimeout)))
}
