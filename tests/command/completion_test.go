package command

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Each shell completes subcommands, their flags, and the command to run.
func TestCompletion(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "notes.txt"), nil, 0o600))

	bin := t.TempDir() // the scripts call locker
	require.NoError(t, os.Symlink(program, filepath.Join(bin, "locker")))

	functions := t.TempDir() // an fpath directory, which zsh loads from on the first Tab
	script, err := exec.Command(program, "completion", "zsh").Output()
	require.NoError(t, err)
	require.NoError(t, os.WriteFile(filepath.Join(functions, "_locker"), script, 0o600))

	complete := map[string]string{
		"bash": `eval "$("$0" completion bash)"
			COMP_WORDS=("$@"); COMP_CWORD=$(($# - 1)); _locker; printf '%s\n' "${COMPREPLY[@]}"`,
		"zsh": `autoload() { :; }; compdef() { :; }; compadd() { shift; print -l -- "$@"; }; _normal() { print -l -- "after $words[1]:" true notes.txt; }
			eval "$("$0" completion zsh)"
			words=("$@"); CURRENT=$#; _locker`,
		"zsh with fpath": `compadd() { shift; print -l -- "$@"; }; _normal() { print -l -- true notes.txt; }
			fpath=(` + functions + `); autoload -U _locker; words=("$@"); CURRENT=$#; _locker`,
		"fish": `$argv[1] completion fish | source; complete -C "$(string join ' ' -- $argv[2..])" | string split -f 1 \t; true`,
	}

	for how, script := range complete {
		t.Run(how, func(t *testing.T) {
			t.Parallel()
			shell, _, _ := strings.Cut(how, " ")
			if _, err := exec.LookPath(shell); err != nil {
				t.Skip(err)
			}

			for line, want := range map[string]string{
				"locker re":                       "release",
				"locker ex":                       "extend",
				"locker extend -to":               "-token",
				"locker run -busy":                "-busy-status",
				"locker run -n":                   "-n",
				"locker run -sh":                  "-shared",
				"locker run --ex":                 "--exclusive",
				"locker run -endp":                "-endpoints",
				"locker run --endp":               "--endpoints",
				"locker --endp":                   "--endpoints",
				"locker run -try NAME -- tru":     "true",
				"locker run -try NAME -- cat not": "notes.txt",
				"locker completion b":             "bash",
				"locker h":                        "help",
				"locker help rel":                 "release",
			} {
				cmd := exec.Command(shell, append([]string{"-c", script, program}, strings.Fields(line)...)...)
				cmd.Dir = dir
				cmd.Env = []string{"PATH=" + bin + ":" + os.Getenv("PATH")}

				p := launch(t, cmd, nil)
				require.Zero(t, p.status(t))
				require.Contains(t, strings.Split(p.all(t), "\n"), want, line)
			}
		})
	}
}
