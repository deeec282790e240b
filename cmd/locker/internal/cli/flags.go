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

// OnSet arranges for onSet to be called with the flag's text whenever f is set.
func OnSet(f *flag.Flag, onSet func(text string)) {
	f.Value = observedValue{Value: f.Value, onSet: onSet}
}

// An observedValue is a flag's value that calls onSet before each Set.
type observedValue struct {
	flag.Value
	onSet func(text string)
}

func (v observedValue) Set(text string) error {
	v.onSet(text)
	return v.Value.Set(text)
}

// IsBoolFlag tells package flag whether the wrapped flag can be given without a value.
func (v observedValue) IsBoolFlag() bool { return isBool(v.Value) }
