package cli

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// testFlags returns a flag set and a function that formats its values together with names.
func testFlags() (*flag.FlagSet, func(names []string) string) {
	flags := NewFlagSet()
	json := flags.Bool("json", false, "")
	within := flags.String("within", "none", "")
	return flags, func(names []string) string {
		return fmt.Sprintf("%v %s %v", *json, *within, names)
	}
}

func TestParse(t *testing.T) {
	for args, want := range map[string]string{
		"a -json":                "true none [a]",
		"a --within 6h b -json":  "true 6h [a b]",
		"-json a -json=false":    "false none [a]",
		"a -within=6h json":      "false 6h [a json]",
		"-within -- a -json":     "true -- [a]",
		"a -within -json":        "false -json [a]",
		"-- a -json":             "false none [a -json]",
		"a -- -json -- –json":    "false none [a -json -- –json]",
		"a -b -h - ---json –foo": "false none [a -b -h - ---json –foo]",
		"a -within":              "flag needs an argument: -within",
		"-b a":                   "flag provided but not defined: -b",
		"-json -h a":             flag.ErrHelp.Error(),
		"a —within=secret":       "—within starts with a typographic dash; write -within, or put -- before it if it is a name",
	} {
		flags, format := testFlags()
		names, err := Parse(flags, strings.Fields(args))
		if err != nil {
			require.EqualError(t, err, want, args)
		} else {
			require.Equal(t, want, format(names), args)
		}
	}
}

// Unless a defined flag or -- follows a name, Parse agrees with package flag.
func TestParse_MatchesPackageFlag(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 1))
	special := []string{"--", "-json", "--json=false", "-json=x", "-within", "--within=1"}
	words := append([]string{"a", "json", "", "-", "-b", "-h", "---json", "-=", "="}, special...)
	isSpecial := func(arg string) bool { return slices.Contains(special, arg) }

	for range 5000 {
		args := make([]string, random.IntN(6))
		for i := range args {
			args[i] = words[random.IntN(len(words))]
		}

		standard, formatStandard := testFlags()
		wantErr := standard.Parse(args)
		if wantErr == nil && slices.ContainsFunc(standard.Args(), isSpecial) {
			continue
		}

		flags, format := testFlags()
		names, err := Parse(flags, args)
		require.Equal(t, wantErr, err, "%q", args)
		if err == nil {
			require.Equal(t, formatStandard(standard.Args()), format(names), "%q", args)
		}
	}
}
