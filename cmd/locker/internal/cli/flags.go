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

// OnSet arranges for note to be called with the flag's text whenever f is set.
func OnSet(f *flag.Flag, note func(text string)) {
	f.Value = observedValue{f.Value, note}
}

// An observedValue is a flag's value that calls onSet before each Set.
type observedValue struct {
	flag.Value
	onSet func(text string)
}

func (n observedValue) Set(text string) error {
	n.onSet(text)
	return n.Value.Set(text)
}

func (n observedValue) IsBoolFlag() bool { return isBool(n.Value) }
