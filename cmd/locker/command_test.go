package main

import (
	"flag"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// stubbed prepares a subcommand and replaces its action with do.
func stubbed(t *testing.T, name string, do func(args []string) error) *invocation {
	t.Helper()
	c, err := findCommand(name)
	require.NoError(t, err)

	in := c.prepare(new(connect.Settings))
	in.action = do
	return in
}

func TestParse_FlagsAfterNames(t *testing.T) {
	for line, want := range map[string]struct{ flags, args string }{
		"check nightly -within 6h weekly":  {"within=6h0m0s", "nightly weekly"},
		"check -- nightly -prometheus":     {"", "nightly -prometheus"},
		"check nightly -h":                 {"", "nightly -h"},
		"acquire a -try":                   {"try=true", "a"},
		"get a -json --endpoints a:1":      {"json=true", "a"},
		"watch a -json":                    {"json=true", "a"},
		"list a -jobs":                     {"jobs=true", "a"},
		"release a -force":                 {"force=true", "a"},
		"release -- -force":                {"", "-force"},
		"run a -try -- ls":                 {"", "a -try -- ls"},
		"run -try -- -s -- ls":             {"try=true", "-- -s -- ls"},
		"completion words run --endpoints": {"", "words run --endpoints"},
		"completion words run --":          {"", "words run --"},
	} {
		words := strings.Fields(line)
		var args, flags []string
		in := stubbed(t, words[0], func(rest []string) error {
			args = rest
			return nil
		})
		before := map[string]string{}
		in.ownFlags.VisitAll(func(f *flag.Flag) { before[f.Name] = f.Value.String() })

		require.NoError(t, in.run(words[1:]), line)

		in.ownFlags.VisitAll(func(f *flag.Flag) {
			if f.Value.String() != before[f.Name] {
				flags = append(flags, f.Name+"="+f.Value.String())
			}
		})
		require.Equal(t, want.flags, strings.Join(flags, " "), line)
		require.Equal(t, want.args, strings.Join(args, " "), line)
	}
}

func TestDispatch_Suggestions(t *testing.T) {
	for line, want := range map[string]string{
		"lsit":     "list",
		"ls":       "list",
		"LIST":     "list",
		"lists":    "list",
		"unlock a": "release",
		"relase a": "release",
		"rel":      "release",
		"renew":    "extend",
		"status":   "list or locker check",
		"help rnu": "run",
		"hlep":     "help",
		"wotch":    "watch",
		"—version": "version",
	} {
		err := dispatch(strings.Fields(line))
		require.ErrorContains(t, err, "did you mean locker "+want+"?", line)
		require.Equal(t, exit.Usage, exit.StatusOf(err))
	}

	for _, name := range []string{"frob", "", "x"} {
		require.ErrorContains(t, dispatch([]string{name}), "; see locker help")
	}
}

func TestWithName_UnknownFlag(t *testing.T) {
	err := stubbed(t, "get", nil).withName([]string{"a", "-pasword=secret"}, nil)
	require.ErrorContains(t, err, `"-pasword" is an unknown flag`)
}

// The help fits a standard terminal, which would otherwise break lines in the middle of words.
func TestHelp_Width(t *testing.T) {
	var help strings.Builder
	overview(&help)
	for _, c := range commands() {
		c.prepare(new(connect.Settings)).help(&help)
	}

	for line := range strings.SplitSeq(help.String(), "\n") {
		require.LessOrEqual(t, len(line), 80, line)
	}
}

func TestOverview_ConfigVariable(t *testing.T) {
	var help strings.Builder
	overview(&help)
	require.Contains(t, help.String(), "LOCKER_CONFIG")
}

// Package flag quotes a rejected value in its error, which cron would then mail.
func TestDispatch_CredentialsInEndpoints(t *testing.T) {
	for _, line := range []string{
		"-endpoints root:secret@a:1 get a",
		"get a --endpoints=https://root:secret@a:1",
		"run -endpoints root:secret@a:1 a -- true",
	} {
		err := dispatch(strings.Fields(line))
		require.ErrorContains(t, err, "-endpoints: an endpoint must not contain credentials", line)
		require.NotContains(t, err.Error(), "secret", line)
		require.Equal(t, exit.Usage, exit.StatusOf(err), line)
	}
}
