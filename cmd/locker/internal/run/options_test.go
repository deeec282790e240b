package run

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
)

// A bare number is rejected if it was probably meant as hours.
func TestCheckUnits(t *testing.T) {
	for args, rejected := range map[string]string{
		"-every 24":                "-every 24",
		"-every 1":                 "-every 1",
		"-every 24h -from 12":      "-from 12",
		"-every 1d -from 12":       "-from 12",
		"-every 25":                "",
		"-every 48":                "",
		"-every 0":                 "",
		"-every 30":                "",
		"-every 60":                "",
		"-every 3600":              "",
		"-every 86400 -from 43200": "",
		"-every 24s":               "",
		"-every 24 -every 24h":     "",
		"-every 24h -from 12s":     "",
		"-every 60 -from 5":        "",
		"-every 1h -from 15":       "",
		"-wait 10 -ttl 20":         "",
	} {
		flags := cli.NewFlagSet()
		o := NewOptions(flags)
		require.NoError(t, flags.Parse(strings.Fields(args)))

		err := o.checkUnits()
		if rejected == "" {
			require.NoError(t, err, args)
		} else {
			require.ErrorContains(t, err, rejected+" is in seconds", args)
		}
	}
}
