package run

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
)

func TestUnitWarnings(t *testing.T) {
	for args, want := range map[string]struct{ cron, terminal int }{
		"-every 24":                {cron: 1, terminal: 1},
		"-every 1":                 {cron: 1, terminal: 1},
		"-every 24h -from 12":      {cron: 1, terminal: 1},
		"-every 1d -from 12":       {cron: 1, terminal: 1},
		"-every 48":                {cron: 0, terminal: 1},
		"-every 55":                {cron: 0, terminal: 1},
		"-every 0":                 {},
		"-every 30":                {},
		"-every 60":                {},
		"-every 3600":              {},
		"-every 86400 -from 43200": {},
		"-every 24s":               {},
		"-every 24 -every 24h":     {},
		"-every 24h -from 12s":     {},
		"-every 60 -from 5":        {},
		"-every 1h -from 15":       {},
		"-wait 10 -ttl 20":         {},
	} {
		flags := cli.NewFlagSet()
		o := NewOptions(flags)
		require.NoError(t, flags.Parse(strings.Fields(args)))

		require.Len(t, o.unitWarnings(false /* verbose */), want.cron, args)
		require.Len(t, o.unitWarnings(true /* verbose */), want.terminal, args)
	}
}
