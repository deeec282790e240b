package run

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
)

func TestUnitWarnings(t *testing.T) {
	for args, want := range map[string]struct{ cron, terminal int }{
		"-every 24": {1, 1}, "-every 1": {1, 1}, "-every 24h -from 12": {1, 1}, "-every 1d -from 12": {1, 1}, "-every 48": {0, 1}, "-every 55": {0, 1},
		"-every 0": {}, "-every 30": {}, "-every 60": {}, "-every 3600": {}, "-every 86400 -from 43200": {}, "-every 24s": {}, "-every 24 -every 24h": {},
		"-every 24h -from 12s": {}, "-every 60 -from 5": {}, "-every 1h -from 15": {}, "-wait 10 -ttl 20": {},
	} {
		flags := cli.NewFlagSet()
		o := NewOptions(flags)
		require.NoError(t, flags.Parse(strings.Fields(args)))
		require.Len(t, o.unitWarnings(false), want.cron, args)
		require.Len(t, o.unitWarnings(true), want.terminal, args)
	}
}
