package main

import (
	"context"
	"errors"
	"flag"
	"os"
	"slices"
	"strconv"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// A command is a subcommand, such as run or list.
type command struct {
	name, synopsis string
	brief          string // a shorter synopsis for the overview, if the command has many flags
	summary        string
	examples       string
	description    string
	offline        bool // the command does not connect to etcd

	// convertError, if non-nil, converts any error into the one to report. args are the program's
	// arguments.
	convertError func(args []string, err error) error

	// setUp defines the command's flags, and returns the function that runs the command with the
	// remaining arguments.
	setUp func(*invocation) func(args []string) error
}

// commands returns all subcommands, in the order in which the help lists them.
func commands() []command {
	return []command{
		runCommand,
		acquireCommand,
		extendCommand,
		listCommand,
		topCommand,
		watchCommand,
		getCommand,
		releaseCommand,
		checkCommand,
		versionCommand,
		completionCommand(),
	}
}

// findCommand returns the named command, or a usage error that suggests similar ones.
func findCommand(name string) (command, error) {
	names := []string{"help"} // not among the commands, but worth suggesting
	for _, c := range commands() {
		if c.name == name {
			return c, nil
		}
		names = append(names, c.name)
	}

	// The name may be another tool's word for a command, such as unlock, or else a typo.
	matches := synonyms[strings.ToLower(name)]
	if matches == nil {
		matches = cli.Suggest(name, names)
	}
	if matches == nil {
		return command{}, exit.Usagef("unknown command %q; see locker help", name)
	}
	suggestion := strings.Join(matches, " or locker ")
	return command{}, exit.Usagef("unknown command %q; did you mean locker %s?", name, suggestion)
}

// synonyms maps other tools' subcommands to the ones to suggest instead. They are not aliases.
var synonyms = map[string][]string{
	"lock": {"run", "acquire"}, "exec": {"run"},
	"renew": {"extend"}, "refresh": {"extend"},
	"ls": {"list"}, "ps": {"list"}, "locks": {"list"},
	"status": {"list", "check"}, "show": {"list", "get"}, "info": {"list", "get"},
	"follow": {"watch"}, "tail": {"watch"},
	"unlock": {"release"}, "rm": {"release"}, "del": {"release"}, "delete": {"release"},
}

// An invocation is a command together with its flags and connection settings.
type invocation struct {
	command
	*connect.Settings
	ownFlags *flag.FlagSet             // the command's flags, without the connection flags
	action   func(args []string) error // runs the command with the arguments that are not flags
	args     []string                  // all arguments after the command's name
}

// prepare returns an invocation of c whose flags are defined, but not yet parsed.
func (c command) prepare(settings *connect.Settings) *invocation {
	in := &invocation{command: c, Settings: settings, ownFlags: cli.NewFlagSet()}
	in.action = c.setUp(in)
	return in
}

// run parses the arguments after the command's name and runs the command.
func (in *invocation) run(args []string) error {
	in.args = args

	allFlags := cli.NewFlagSet()
	for _, flags := range []*flag.FlagSet{in.ownFlags, in.Settings.Flags()} {
		flags.VisitAll(func(f *flag.Flag) { allFlags.Var(f.Value, f.Name, f.Usage) })
	}

	rest, err := in.parseFlags(allFlags, args)
	if errors.Is(err, flag.ErrHelp) {
		if slices.Contains(args, "--") {
			// The -h may be a lock name from a shell variable, as in `locker run $name -- cmd`.
			// Showing the help would exit with status 0, as if cmd had succeeded.
			return exit.Usagef("-h is a flag, so nothing was done; " +
				"put -- before a name that starts with a dash")
		}
		in.help(os.Stdout)
		return nil
	}
	if err != nil {
		return flagError(err, "locker "+in.name+" -h")
	}

	return in.action(rest)
}

// parseFlags sets the flags and returns the remaining arguments.
func (in *invocation) parseFlags(flags *flag.FlagSet, args []string) (rest []string, err error) {
	switch {
	case in.name == "run":
		// Stop at the first name, because `locker run` itself splits the rest into lock names and a
		// command line, at the --.
		err = flags.Parse(args)
		rest = flags.Args()
		consumed := len(args) - len(rest)
		if consumed > 0 && args[consumed-1] == "--" {
			rest = args[consumed-1:] // run needs the -- that package flag consumed
		}
		return rest, err

	case in.offline:
		// The command is version or completion. Stop at the first argument that is not a flag,
		// because the completion scripts pass flags as data.
		err = flags.Parse(args)
		return flags.Args(), err

	default:
		return cli.Parse(flags, args) // flags may follow names
	}
}

// onlyName returns the only argument, which is a lock name.
func (in *invocation) onlyName(args []string) (string, error) {
	if len(args) > 1 && strings.HasPrefix(args[1], "-") {
		return "", exit.Usagef("locker %s takes one name; %q is an unknown flag, or a flag placed after --; "+
			"see locker %[1]s -h", in.name, cli.WithoutValue(args[1]))
	}
	if len(args) != 1 {
		return "", exit.Usagef("locker %s takes one name; see locker %[1]s -h", in.name)
	}
	return args[0], nil
}

// parseToken parses the value of a -token flag.
func parseToken(text string) (int64, error) {
	token, err := strconv.ParseInt(text, 0, 64)
	if err != nil {
		return 0, errors.New("must be a fencing token, such as the number that locker acquire prints")
	}
	return token, nil
}

// withName connects to etcd and calls f with the only argument, which is a lock name.
func (in *invocation) withName(args []string, f func(c *connect.Conn, name string) error) error {
	name, err := in.onlyName(args)
	if err != nil {
		return err
	}

	c, err := in.Connect(context.Background(), connect.NoLocksTTL)
	if err != nil {
		return err
	}
	defer c.Close()

	return f(c, name)
}
