package run

import (
	"slices"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/cli"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/show"
)

// split divides the arguments after the flags into lock names and the command.
func (o *Options) split(args []string) error {
	// "-- NAME -- COMMAND" accepts any name, but only one: more words could be a command whose lock
	// name was an unset variable.
	if len(args) > 3 && args[0] == "--" && args[2] == "--" {
		o.names = args[1:2]
		o.argv = args[3:]
		return nil
	}

	names := args
	var argv []string
	if separator := slices.Index(args, "--"); separator >= 0 {
		names = args[:separator]
		argv = args[separator+1:]
	}

	if i := slices.IndexFunc(names, cli.HasTypographicDash); i >= 0 && !o.forceNames {
		return exit.Usagef("%s starts with a typographic dash; "+
			"retype it with - or --, or add -force-names if it is a lock name",
			show.Text(cli.WithoutValue(names[i])))
	}
	if len(names) == 0 || len(argv) == 0 {
		return exit.Usagef("missing lock name or command: expected NAME... -- COMMAND; see locker run -h")
	}
	if program := remoteProgram(names); program != "" && !o.forceNames {
		return exit.Usagef("missing -- before %s: it would be treated as a lock name, "+
			"and %s would run on this host; add -force-names if that is intended",
			show.Text(program), show.Text(argv[0]))
	}

	// Unlike the other subcommands, run rejects flags after a name. They may come from a variable
	// that holds a name, or belong to a command whose -- is missing, and -s or -n would then
	// silently weaken the lock.
	for _, name := range names {
		if strings.HasPrefix(name, "-") {
			return exit.Usagef("flag %s must come before the lock names; "+
				"if it belongs to the command, put -- before the command",
				show.Text(cli.WithoutValue(name)))
		}
	}

	o.names = names
	o.argv = argv
	return nil
}
