// Package cli holds the flag types that the subcommands share.
package cli

import (
	"errors"
	"flag"
	"io"
	"strconv"
	"time"
)

// A Duration is a flag with a duration, or with a number of seconds as for etcdctl and flock.
type Duration time.Duration

func (s Duration) String() string {
	if s == 0 {
		return ""
	}
	return time.Duration(s).String()
}

func (s *Duration) Set(text string) error {
	if _, err := strconv.ParseFloat(text, 64); err == nil {
		text += "s"
	}
	d, err := time.ParseDuration(text)
	if err != nil {
		return errors.New("a time is a number of seconds, or a duration like 1m30s or 24h")
	}
	*s = Duration(d)
	return nil
}

func NewFlagSet() *flag.FlagSet {
	flags := flag.NewFlagSet("", flag.ContinueOnError)
	flags.SetOutput(io.Discard)
	return flags
}
