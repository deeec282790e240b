package command

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// A workflow runs the steps of a job as GitHub Actions does. It understands only the syntax that
// docs/command.md uses, and fails the test on any other.
type workflow struct {
	dir   string // the working directory, which is also first in PATH
	steps string // in YAML

	during func(index int, shell *process) // if not nil, called once each step has started
}

// An outcome is the result of a step. A canceled step counts as failed.
type outcome string

const (
	stepSucceeded outcome = "succeeded"
	stepFailed    outcome = "failed"
	stepSkipped   outcome = "skipped"
)

// isWorkflow reports whether a code block is a list of steps.
func isWorkflow(block string) bool { return strings.HasPrefix(block, "- ") }

// run returns the outcome of each step, and their combined output.
func (w workflow) run(t *testing.T) (outcomes []outcome, output string) {
	t.Helper()
	env := map[string]string{"PATH": w.dir + ":" + os.Getenv("PATH")}
	jobFailed := false
	var shells []*process

	for i, s := range parseSteps(t, w.steps) {
		if !s.shouldRun(t, env, jobFailed) {
			outcomes = append(outcomes, stepSkipped)
			continue
		}

		envFile := filepath.Join(t.TempDir(), "env")
		shell := w.start(t, s.script, env, envFile)
		shells = append(shells, shell)
		if w.during != nil {
			w.during(i, shell)
		}

		if shell.status(t) == 0 {
			outcomes = append(outcomes, stepSucceeded)
		} else {
			outcomes = append(outcomes, stepFailed)
			jobFailed = true
		}
		loadEnv(t, envFile, env)
	}

	// Collect the output last, so that a process that a step leaves behind doesn't delay the next.
	for _, shell := range shells {
		output += shell.all(t)
	}
	return outcomes, output
}

// start starts a step's shell, with envFile as its $GITHUB_ENV. Its process group is killed when
// the test finishes.
func (w workflow) start(t *testing.T, script string, env map[string]string, envFile string) *process {
	t.Helper()
	require.NoError(t, os.WriteFile(envFile, nil, 0o600))

	// The script must be a file, because bash -c would exec its last command without being told to.
	scriptFile := filepath.Join(t.TempDir(), "step.sh")
	require.NoError(t, os.WriteFile(scriptFile, []byte(script), 0o600))

	cmd := exec.Command("bash", "-e", scriptFile)
	cmd.Dir = w.dir
	cmd.Env = []string{"GITHUB_ENV=" + envFile}
	for name, value := range env {
		cmd.Env = append(cmd.Env, name+"="+value)
	}

	shell := launch(t, cmd, machines)
	t.Cleanup(func() { unix.Kill(-shell.Process.Pid, unix.SIGKILL) })
	return shell
}

// loadEnv adds the variables that a step wrote to its $GITHUB_ENV to env.
func loadEnv(t *testing.T, envFile string, env map[string]string) {
	t.Helper()
	text, err := os.ReadFile(envFile)
	require.NoError(t, err)

	for line := range strings.Lines(string(text)) {
		name, value, ok := strings.Cut(strings.TrimSuffix(line, "\n"), "=")
		require.True(t, ok, "invalid line in $GITHUB_ENV: %q", line)
		env[name] = value
	}
}

// A workflowStep is a shell script, and the condition under which it runs.
type workflowStep struct {
	condition string // empty by default
	script    string
}

// stepSyntax matches an optional `if`, and a `run` that is either one line or an indented block.
var stepSyntax = regexp.MustCompile(`(?m)^- (?:if: (.*)\n  )?run: (?:\|\n((?:    .*\n)+)|(.*\n))`)

// parseSteps parses a list of steps.
func parseSteps(t *testing.T, yaml string) (steps []workflowStep) {
	t.Helper()
	require.Empty(t, stepSyntax.ReplaceAllString(yaml, ""), "unsupported syntax")

	for _, match := range stepSyntax.FindAllStringSubmatch(yaml, -1) {
		condition, block, line := match[1], match[2], match[3]
		steps = append(steps, workflowStep{condition: condition, script: block + line})
	}
	return steps
}

// shouldRun evaluates the step's condition.
func (s workflowStep) shouldRun(t *testing.T, env map[string]string, jobFailed bool) bool {
	t.Helper()
	if s.condition == "" {
		return !jobFailed
	}

	variable, ok := strings.CutPrefix(s.condition, "always() && env.")
	require.True(t, ok, "unsupported condition: %s", s.condition)
	return env[variable] != ""
}
