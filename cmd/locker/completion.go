package main

import (
	"flag"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/PumpkinSeed/locker/cmd/locker/internal/connect"
	"github.com/PumpkinSeed/locker/cmd/locker/internal/exit"
)

// completionCommand is a function because a variable would create an initialization cycle through
// [commands].
func completionCommand() command {
	return command{
		name:     "completion",
		offline:  true,
		synopsis: "bash | zsh | fish",
		summary:  "print a shell completion script",
		description: `
Prints a script that completes locker's commands and flags. Load it from your
shell's startup file, for example with eval "$(locker completion bash)" in
~/.bashrc. After --, it completes the command to run.`,
		setUp: func(*invocation) func([]string) error { return printCompletion },
	}
}

// printCompletion runs `locker completion`.
func printCompletion(args []string) error {
	// The scripts of all shells call back with `locker completion words COMMAND CURRENT`.
	if len(args) == 3 && args[0] == "words" {
		return printWords(os.Stdout, args[1], args[2])
	}

	scripts := map[string]string{"bash": bashScript, "zsh": zshScript, "fish": fishScript}
	if len(args) != 1 || scripts[args[0]] == "" {
		return exit.Usagef("locker completion takes one argument: bash, zsh or fish")
	}
	_, err := fmt.Print(scripts[args[0]])
	return err
}

// printWords prints the words that may follow the named command, each with a description. name is
// empty if the user has not typed a command yet, and current is the word under the cursor.
func printWords(w io.Writer, name, current string) error {
	cmd, err := findCommand(name)
	isCommand := err == nil
	switch {
	case name == "completion":
		fmt.Fprintln(w, "bash\nzsh\nfish")
	case !isCommand:
		// The cursor follows "locker" or "locker help", so offer the commands.
		for _, c := range commands() {
			fmt.Fprintf(w, "%s\t%s\n", c.name, c.summary)
		}
	}
	if name == "" {
		fmt.Fprintln(w, "help\tshow help for a command")
	}

	// Flags take one dash or two, and the shell offers only those that match what was typed.
	dash := "-"
	if strings.HasPrefix(current, "--") {
		dash = "--"
	}
	printFlag := func(f *flag.Flag) {
		_, meaning := flag.UnquoteUsage(f)
		fmt.Fprintf(w, "%s%s\t%s\n", dash, f.Name, meaning)
	}

	// Connection flags may also come before the command, when cmd is still the zero value. An
	// offline command doesn't connect to etcd.
	if name != "help" && !cmd.offline {
		new(connect.Settings).Flags().VisitAll(printFlag)
	}
	if isCommand {
		cmd.prepare(new(connect.Settings)).ownFlags.VisitAll(printFlag)
	}
	return nil
}

// bashScript delegates the words after -- to the bash-completion package if it is loaded, and
// otherwise completes them as command and file names.
const bashScript = `_locker() {
  local IFS=$' \t\n' i current=${COMP_WORDS[COMP_CWORD]}
  for ((i = 2; i < COMP_CWORD; i++)); do
    if [ "${COMP_WORDS[i]}" = -- ]; then
      if declare -F _comp_command_offset >/dev/null; then
        _comp_command_offset $((i + 1))
      elif declare -F _command_offset >/dev/null; then
        _command_offset $((i + 1))
      elif ((COMP_CWORD == i + 1)); then
        COMPREPLY=($(compgen -c -- "$current"))
      else
        compopt -o filenames 2>/dev/null
        IFS=$'\n'
        COMPREPLY=($(compgen -f -- "$current"))
      fi
      return
    fi
  done
  [ "$COMP_CWORD" -gt 1 ] && i=${COMP_WORDS[1]} || i=
  COMPREPLY=($(compgen -W "$(locker completion words "$i" "$current" | cut -f 1)" -- "$current"))
}
complete -o default -F _locker locker
`

const zshScript = `#compdef locker
_locker() {
  local end=${words[(i)--]} command=
  if ((end < CURRENT)); then
    shift $end words
    ((CURRENT -= end))
    _normal
    return
  fi
  ((CURRENT > 2)) && command=${words[2]}
  compadd -- $(locker completion words "$command" "${words[CURRENT]}" | cut -f 1)
}
if [[ $funcstack[1] = _locker ]]; then # autoloaded on the first completion
  _locker "$@"
else
  compdef _locker locker
fi
`

const fishScript = `function __locker_words
  set -l words (commandline -opc)
  if set -l end (contains -i -- -- $words)
    set -e words[1..$end]
    complete -C (string join ' ' -- (string escape -- $words) (commandline -ct))
  else
    locker completion words "$words[2]" (commandline -ct)
  end
end
complete -c locker -n '__fish_use_subcommand; or contains -- -- (commandline -opc)' -f
complete -c locker -a '(__locker_words)'
`
