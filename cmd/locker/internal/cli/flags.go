// Package cli holds the command-line parsing that the subcommands share.
package cli

import (
	"flag"
	"io"
)

// NewFlagSet returns a flag set that returns its errors instead of printing them.
func NewFlagSet() *flag.FlagSet {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	return flags
}
