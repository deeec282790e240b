package queue

import (
	"testing"

	"github.com/stretchr/testify/require"
)

// Each case starts with a cache that was read at revision 10.
func TestFreshness(t *testing.T) {
	for is, test := range map[string]struct {
		then  func(f *freshness)
		level level
	}{
		"nothing happened":             {func(*freshness) {}, fresh},
		"watch opened before the read": {func(f *freshness) { f.opened(10) }, fresh},
		"watch opened after the read":  {func(f *freshness) { f.opened(11) }, unverified},
		"watch stopped":                {func(f *freshness) { f.missed() }, unverified},
		"watch stopped and resumed": {func(f *freshness) {
			f.missed()
			f.opened(13)
		}, unverified},
		"request with an unknown effect": {func(f *freshness) { f.level = stale }, stale},
		"stays stale without a read": {func(f *freshness) {
			f.level = stale
			f.opened(11)
			f.missed()
		}, stale},
		"a new read refreshes it": {func(f *freshness) {
			f.level = stale
			f.read(12)
		}, fresh},
	} {
		f := &freshness{}
		f.read(10)

		test.then(f)
		require.Equal(t, test.level, f.level, is)
	}
}
