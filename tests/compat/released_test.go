package compat

import (
	"encoding/json"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

// changed lists, for each version, the tests that the current code is allowed to fail, and why.
var changed = map[string]map[string]string{released: {
	"TestOddArguments": "A TTL of more than a year is rejected as a time.Duration passed by mistake.",
	"TestTTL_Duration": "The same.",

	"TestLockWait_CtxEnds": "If etcd doesn't respond before the context's deadline, the error is ErrNoAnswer.",
	"TestHolders_CtxEnds":  "The same.",

	"TestSchedule_Changed": "Changing the schedule no longer triggers a run.",

	"TestHolders":           "It compares whole values, and Holder has the new field LeaseID.",
	"TestFollow":            "The same.",
	"TestSemaphore_Holders": "The same.",
}, beforeRuns: {
	"TestSchedule_Changed": "Changing the schedule no longer triggers a run.",
	"TestShare_FnPanics":   "It calls runtime.Goexit in place of a panic, and that counts as a return.",
	"TestReport_JSON":      "A failed wait behind another goroutine of the same client now names the holder.",

	"TestClose_LeavesNothing": "It lists all keys of a job, which now include its record.",

	// With jitter, the first poll of the outage can start too late to time out before the deadline.
	// The error then matches both ErrNoAnswer and LockDenied, as it did in this version.
	"TestOnce_CtxEndsAfterAnOutage/10s": "It is flaky on its own version too, and latest has the corrected test.",
}, latest: {
	"TestClose_LeavesNothing": "It lists all keys of a job, which now include its record.",

	"TestArguments_Dash/run_-every_1d_NAME_--_echo_ran": "Durations accept days, so 1d is no longer a usage error.",
}}

// skipPattern returns a value for -test.skip that matches the commit's changed tests and subtests.
func skipPattern(commit string) string {
	var patterns []string
	for name := range changed[commit] {
		patterns = append(patterns, "^"+strings.ReplaceAll(name, "/", "$/^")+"$")
	}
	return strings.Join(patterns, "|")
}

// The current code passes the black-box tests of earlier versions. The first case is a program
// written for the original package. The second, package peers, has tests adapted from etcd's Mutex
// and Election, from the original package and from Jepsen.
func TestReleasedTests(t *testing.T) {
	for _, c := range []struct {
		commit, module, pkg string
		files               []string
	}{
		{"87323a0fe98a4a9bdecec80614da9f6f82caeccb", ".", ".", []string{"fork_test.go", "export_test.go", "main_test.go"}},
		{firstSemaphores, "tests", "./compat/peers", []string{"tests/peers/*.go"}},
		// The test helpers of these versions need internal/request.
		{released, ".", ".", []string{"*_test.go", "internal/request/*.go"}},
		{released, ".", "./lockertest", []string{"lockertest/*_test.go", "internal/request/*.go"}},
		{beforeRuns, ".", ".", []string{"*_test.go", "internal/request/*.go"}},
		{beforeRuns, ".", "./lockertest", []string{"lockertest/*_test.go", "internal/request/*.go"}},
		{beforeRuns, "examples/service", ".", []string{"examples/service/*.go", "internal/request/*.go"}},
		{beforeRuns, "extra/gocron", ".", []string{"extra/gocron/*_test.go", "internal/request/*.go"}},
		{beforeRuns, "extra/prometheus", ".", []string{"extra/prometheus/*_test.go", "internal/request/*.go"}},
		{latest, ".", ".", []string{"*_test.go"}},
		{latest, ".", "./lockertest", []string{"lockertest/*_test.go"}},
		{latest, "examples/service", ".", []string{"examples/service/*.go"}},
		{latest, "extra/gocron", ".", []string{"extra/gocron/*_test.go"}},
		{latest, "extra/prometheus", ".", []string{"extra/prometheus/*_test.go"}},
		{latest, "tests/command", ".", []string{"tests/command/*_test.go"}}, // builds the current CLI
	} {
		t.Run(c.commit[:7]+" "+path.Join(c.module, c.pkg), func(t *testing.T) {
			program := filepath.Join(t.TempDir(), "released.test")
			run(t, exec.CommandContext(t.Context(), "go", "test", "-C", filepath.Join(root(t), c.module), "-vet=off", "-overlay", overlay(t, c.commit, c.files), "-c", "-o", program, c.pkg))
			cmd := exec.CommandContext(t.Context(), program, "-test.v", "-test.timeout=5m", "-test.skip="+skipPattern(c.commit))
			cmd.Dir = filepath.Join(root(t), c.module)
			cmd.Env = append(os.Environ(), "LOCKER_ENDPOINTS="+strings.Join(machines, ","))
			out, err := cmd.CombinedOutput()
			assert.NoError(t, err, "%s", out)
			assert.Contains(t, string(out), "\n--- PASS: Test")
			t.Logf("%d tests and examples passed", strings.Count(string(out), "\n--- PASS: "))
		})
		// One of the examples leaves an application key behind.
		_, err := etcdtest.Connect(t, machines).Delete(t.Context(), "", clientv3.WithPrefix())
		require.NoError(t, err)
	}
}

// overlay returns a file for the go command's -overlay flag. It hides the current tests of package
// locker, and replaces the test helpers and the files that match patterns with those of the commit.
func overlay(t *testing.T, commit string, patterns []string) (file string) {
	t.Helper()
	before, current, helpers := checkout(t, commit), root(t), "internal/etcdtest/*.go"
	replace := map[string]string{} // "" hides a file
	for _, pattern := range append([]string{"*_test.go", helpers}, patterns...) {
		files, err := filepath.Glob(filepath.Join(current, pattern))
		require.NoError(t, err)
		for _, file := range files {
			replace[file] = ""
		}
	}
	for _, pattern := range append(patterns, helpers) {
		files, err := filepath.Glob(filepath.Join(before, pattern))
		require.NoError(t, err)
		require.NotEmpty(t, files, pattern)
		for _, file := range files {
			// A separate module now lives in tests/peers.
			name := strings.Replace(strings.TrimPrefix(file, before), "tests/peers", "tests/compat/peers", 1)
			replace[current+name] = withCurrentWording(t, file)
		}
	}
	text, err := json.Marshal(map[string]any{"Replace": replace})
	require.NoError(t, err)
	file = filepath.Join(t.TempDir(), "overlay.json")
	require.NoError(t, os.WriteFile(file, text, 0o600))
	return file
}
