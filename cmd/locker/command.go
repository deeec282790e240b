package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"text/tabwriter"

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

	// failed, if non-nil, converts any error into the one to report. args are the program's
	// arguments.
	failed func(args []string, err error) error

	// setUp defines the command's flags, and returns the function that runs the command with the
	// remaining arguments.
	setUp func(*invocation) func(args []string) error
}

func commands() []command {
	return []command{runCommand, listCommand, topCommand, watchCommand, getCommand, releaseCommand, checkCommand, versionCommand, completionCommand()}
}

func find(name string) (command, error) {
	names := []string{"help"}
	for _, c := range commands() {
		if c.name == name {
			return c, nil
		}
		names = append(names, c.name)
	}
	matches := synonyms[strings.ToLower(name)]
	if matches == nil {
		matches = cli.Suggest(name, names)
	}
	if matches == nil {
		return command{}, exit.Usagef("unknown command %q; see locker help", name)
	}
	return command{}, exit.Usagef("unknown command %q; did you mean locker %s?", name, strings.Join(matches, " or locker "))
}

// synonyms maps other tools' subcommands to the ones to suggest instead. They are not aliases.
var synonyms = map[string][]string{
	"lock": {"run"}, "acquire": {"run"}, "exec": {"run"},
	"ls": {"list"}, "ps": {"list"}, "locks": {"list"},
	"status": {"list", "check"}, "show": {"list", "get"}, "info": {"list", "get"},
	"follow": {"watch"}, "tail": {"watch"},
	"unlock": {"release"}, "rm": {"release"}, "del": {"release"}, "delete": {"release"},
}

// An invocation is a command together with its flags and connection settings.
type invocation struct {
	command
	*connect.Settings
	own  *flag.FlagSet
	do   func(args []string) error
	args []string // all arguments after the command's name
}

func (c command) prepare(conn *connect.Settings) *invocation {
	in := &invocation{command: c, Settings: conn, own: cli.NewFlagSet()}
	in.do = c.setUp(in)
	return in
}

// run parses the arguments after the command's name and runs the command.
func (in *invocation) run(args []string) error {
	in.args = args
	all := cli.NewFlagSet()
	for _, flags := range []*flag.FlagSet{in.own, in.Settings.Flags()} {
		flags.VisitAll(func(f *flag.Flag) { all.Var(f.Value, f.Name, f.Usage) })
	}
	rest, err := in.parseFlags(all, args)
	// The -h may be a lock name from a shell variable, so fail instead of showing the help.
	if errors.Is(err, flag.ErrHelp) && slices.Contains(args, "--") {
		return exit.Usagef("-h is a flag, so nothing was done; put -- before a name that starts with a dash")
	}
	if err != nil {
		return helpOr(err, "locker "+in.name+" -h", func() { in.help(os.Stdout) })
	}
	return in.do(rest)
}

// parseFlags sets the flags and returns the remaining arguments. Flags may follow names, except in
// run, which checks its own arguments, and in the offline commands, because the completion scripts
// pass flags as data.
func (in *invocation) parseFlags(flags *flag.FlagSet, args []string) (rest []string, err error) {
	if in.name != "run" && !in.offline {
		return cli.Parse(flags, args)
	}
	err = flags.Parse(args)
	rest = flags.Args()
	if n := len(args) - len(rest); in.name == "run" && n > 0 && args[n-1] == "--" {
		rest = args[n-1:] // run needs the -- that package flag consumed
	}
	return rest, err
}

// withName connects to etcd and calls f with the only argument, which is a lock name.
func (in *invocation) withName(args []string, f func(c *connect.Conn, name string) error) error {
	if len(args) > 1 && strings.HasPrefix(args[1], "-") {
		return exit.Usagef("locker %s takes one name; %q is an unknown flag, or a flag placed after --; see locker %[1]s -h", in.name, cli.WithoutValue(args[1]))
	}
	if len(args) != 1 {
		return exit.Usagef("locker %s takes one name; see locker %[1]s -h", in.name)
	}
	c, err := in.Connect(context.Background(), connect.ReadTTL)
	if err != nil {
		return err
	}
	defer c.Close()
	return f(c, args[0])
}

func help(args []string) error {
	if len(args) == 0 || args[0] == "help" {
		overview(os.Stdout)
		return nil
	}
	c, err := find(args[0])
	if err == nil {
		c.prepare(&connect.Settings{}).help(os.Stdout)
	}
	return err
}

// help prints the command's help, with the examples and flags before the description.
func (in *invocation) help(w io.Writer) {
	fmt.Fprintf(w, "NAME\n  locker %s - %s\n\nSYNOPSIS\n  %s\n", in.name, in.summary, strings.TrimSpace("locker "+in.name+" "+in.synopsis))
	if in.examples != "" {
		fmt.Fprintf(w, "\nEXAMPLES\n%s\n", indented(in.examples))
	}
	printFlags(w, "OPTIONS", in.own)
	if !in.offline {
		// Use fresh settings, so that the help shows the defaults and never the user's password.
		printFlags(w, "CONNECTION", new(connect.Settings).Flags())
	}
	fmt.Fprintf(w, "\nDESCRIPTION\n%s\n", indented(in.description))
}

// printFlags prints one line per flag. It skips flags without a usage string, which are aliases.
func printFlags(w io.Writer, title string, flags *flag.FlagSet) {
	table := tabwriter.NewWriter(w, 0, 0, 2, ' ', 0)
	flags.VisitAll(func(f *flag.Flag) {
		if f.Usage == "" {
			return
		}
		if title != "" {
			fmt.Fprintf(w, "\n%s\n", title)
			title = ""
		}
		value, text := flag.UnquoteUsage(f)
		if f.DefValue != "" && f.DefValue != "false" && f.DefValue != "true" {
			text += fmt.Sprintf(" (default %s)", f.DefValue)
		}
		fmt.Fprintf(table, "  -%s %s\t%s\n", f.Name, value, text)
	})
	table.Flush()
}

// overview prints the top-level help.
func overview(w io.Writer) {
	fmt.Fprint(w, "NAME\n  locker - run commands under distributed locks on etcd\n\nSYNOPSIS\n")
	for _, c := range commands() {
		fmt.Fprintf(w, "  %s\n      %s\n", strings.TrimSpace("locker "+c.name+" "+cmp.Or(c.brief, c.synopsis)), c.summary)
	}
	fmt.Fprint(w, "  locker help COMMAND, locker COMMAND -h\n      show help for a command\n\n"+
		connectionHelp+"\n"+statusHelp+"\nEXAMPLES\n"+indented(runCommandExamples)+"\n"+indented(checkCommandExamples)+"\n  locker list deploy/\n  locker watch -json leader\n")
}

func indented(text string) string {
	return "  " + strings.ReplaceAll(strings.ReplaceAll(strings.TrimSpace(text), "\n", "\n  "), "\n  \n", "\n\n")
}

const connectionHelp = `ENVIRONMENT
  Every connection flag can also be set with the environment variable that etcdctl uses for it:
  ETCDCTL_ENDPOINTS, ETCDCTL_CACERT, ETCDCTL_CERT, ETCDCTL_KEY, ETCDCTL_USER, ETCDCTL_PASSWORD and
  so on. Flags take precedence. If neither a flag nor a variable sets the endpoints, locker reads
  the same variables as NAME=VALUE lines from /etc/locker.conf. Set LOCKER_CONFIG to read a
  different file.
`

const statusHelp = `EXIT STATUS
  0      success; run exits with the status of COMMAND
  1      get, release: the lock is not held
  2      check: a job is late or has never succeeded
  3      check: the result is unknown, or an error occurred
  64     invalid command line or configuration
  69     etcd is unreachable or not responding
  70     any other error
  74     the lock was lost or about to be lost, so COMMAND was terminated or never started
  75     the lock is held by another client; use -busy-status to change this status
  77     etcd authentication failed or permission was denied
  126    COMMAND cannot be executed
  127    COMMAND was not found
  128+N  signal N terminated COMMAND or interrupted the wait for the lock
`
