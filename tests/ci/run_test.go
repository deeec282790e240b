// Package ci tests the scripts in .ci, and checks that the GitHub workflows run every step.
package ci

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

var (
	// stepLine matches a step in .ci/run: when it runs, its name, and its time limit in minutes.
	stepLine = regexp.MustCompile(`(?m)^step (\w+) (\S+) (\d+)$`)

	// jobMatrix matches a workflow's time limit in minutes, and its matrix of jobs.
	jobMatrix = regexp.MustCompile(`(?s)timeout-minutes: (\d+)\n.*? matrix:\n(.*?)\n    steps:`)

	// jobLine matches the steps of one job in that matrix.
	jobLine = regexp.MustCompile(`(?m)^ +- (?:.* steps: )?([a-z -]+)`)
)

// Each step runs in exactly one job of the right workflow, and times out before the job does.
func TestWorkflows(t *testing.T) {
	steps := stepLine.FindAllStringSubmatch(read(t, "../../.ci/run"), -1)
	for file, when := range map[string]string{"ci.yml": "always docker", "weekly.yml": "weekly"} {
		var want, got []string
		minutes := map[string]int{}
		for _, step := range steps {
			if strings.Contains(when, step[1]) {
				want = append(want, step[2])
				minutes[step[2]] = number(t, step[3])
			}
		}
		require.NotEmpty(t, want)

		workflow := read(t, "../../.github/workflows/"+file)
		matrix := jobMatrix.FindStringSubmatch(workflow)
		require.NotNil(t, matrix, file)

		for _, job := range jobLine.FindAllStringSubmatch(matrix[2], -1) {
			total := 0
			for step := range strings.FieldsSeq(job[1]) {
				got = append(got, step)
				total += minutes[step]
			}
			assert.Less(t, total, number(t, matrix[1]), "%s: the time limits of %s", file, job[1])
		}
		assert.ElementsMatch(t, want, got, file)
	}
}

// A step stops at its first failed command, even in a loop. The run continues, and then fails.
func TestRun_Failure(t *testing.T) {
	stub(t, "go", `echo ran $*; [ "$3" != tests ]`)

	out, status := bash(t, "../../.ci/run", "vet", "test")
	ran := regexp.MustCompile(`(?m)^ran .*`).FindAllString(out, -1)
	require.Equal(t, []string{"ran vet -C . ./...", "ran vet -C tests ./...", "ran test ./..."}, ran)
	require.Contains(t, out, "\nfailed: vet\n1 passed, 1 failed\n")
	require.Equal(t, 1, status)

	out, status = bash(t, "../../.ci/run", "test", "tset")
	require.Equal(t, "no such step: tset; bash .ci/run --list shows all steps\n", out)
	require.Equal(t, 2, status)
}

// stub replaces a program with a shell script until the test ends.
func stub(t *testing.T, program, script string) {
	t.Helper()
	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, program), []byte("#!/bin/sh\n"+script+"\n"), 0o700))
	t.Setenv("PATH", dir+":"+os.Getenv("PATH"))
}

// bash runs a script, and returns its combined output and exit status.
func bash(t *testing.T, args ...string) (string, int) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "bash", args...)
	out, err := cmd.CombinedOutput()
	if err != nil {
		require.ErrorAs(t, err, new(*exec.ExitError))
	}
	return string(out), cmd.ProcessState.ExitCode()
}

func read(t *testing.T, path string) string {
	t.Helper()
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	return string(text)
}

func number(t *testing.T, s string) int {
	t.Helper()
	n, err := strconv.Atoi(s)
	require.NoError(t, err)
	return n
}
