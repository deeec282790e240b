// Package versions tests locker against etcd 3.4, 3.5, 3.6 and 3.7. It checks the API and the
// guarantees on each server version, and a rolling upgrade through them all.
//
// The servers are built from their Go modules. If etcd is installed on the machine, it is tested
// too. Run with -v to see the exact versions.
package versions

import (
	"bytes"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/version"

	"github.com/PumpkinSeed/locker/internal/etcdtest"
)

func TestMain(m *testing.M) { etcdtest.Main(m) }

// A server is an etcd binary.
type server struct {
	version string // as reported by the binary
	path    string // for etcdtest.Options.Etcd
}

// tools lists modules that exist only to declare an older etcd as a tool, so that the go command
// builds and caches it.
var tools = []struct{ release, module, name string }{
	{"3.4.", "etcd34", "etcd"},     // older than supported; put 3.4.20 in PATH to test it too
	{"3.5.7", "etcd357", "server"}, // the oldest supported 3.5
	{"3.5.", "etcd35", "server"},
	{"3.6.", "etcd36", "server"},
}

// servers returns all available etcd servers, oldest first.
func servers(t *testing.T) []server {
	t.Helper()
	all := []server{{version: version.Version, path: "self"}}
	for _, tool := range tools {
		path := output(t, tool.module, "go", "tool", "-n", tool.name)
		s := server{version: versionOf(t, path), path: path}
		require.True(t, strings.HasPrefix(s.version, tool.release), "%+v is %+v", tool, s)
		all = append(all, s)
	}

	if path, err := exec.LookPath("etcd"); err == nil {
		all = append(all, server{version: versionOf(t, path), path: path})
	} else {
		t.Log("no etcd is installed on this machine:", err)
	}

	slices.SortFunc(all, func(a, b server) int { return slices.Compare(numbers(a.version), numbers(b.version)) })
	for _, s := range all {
		t.Logf("etcd %s: %s", s.version, s.path)
	}
	return all
}

// versionOf returns the version of an etcd binary.
func versionOf(t *testing.T, path string) string {
	t.Helper()
	printed := output(t, "", path, "--version")
	match := regexp.MustCompile(`etcd Version: (\S+)`).FindStringSubmatch(printed)
	require.NotNil(t, match, path)
	return match[1]
}

// numbers parses a version into its major, minor and patch numbers.
func numbers(version string) []int {
	n := make([]int, 3)
	fmt.Sscanf(version, "%d.%d.%d", &n[0], &n[1], &n[2])
	return n
}

// output runs a command that must succeed, and returns its standard output.
func output(t *testing.T, dir, name string, args ...string) string {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), name, args...)
	cmd.Dir = dir
	var stderr bytes.Buffer
	cmd.Stderr = &stderr

	out, err := cmd.Output()
	require.NoError(t, err, stderr.String())
	return strings.TrimSpace(string(out))
}

// startCluster starts a cluster whose members all run s.
func startCluster(t *testing.T, members int, s server) *etcdtest.Cluster {
	t.Helper()
	cluster := etcdtest.New(t, etcdtest.Options{Members: members, Etcd: []string{s.path}})
	for member := range members {
		require.Equal(t, s.version, runningVersion(t, cluster, member))
	}
	return cluster
}

// TestTour and the examples pass with every server version.
func TestTourAndExamples(t *testing.T) {
	tests := filepath.Join(t.TempDir(), "locker.test")
	output(t, filepath.Join("..", ".."), "go", "test", "-c", "-o", tests, ".")

	for _, s := range servers(t) {
		for _, members := range []int{1, 3} {
			t.Run(fmt.Sprintf("etcd %s, members: %d", s.version, members), func(t *testing.T) {
				cluster := startCluster(t, members, s)
				runTests(t, tests, s, cluster, "-test.run=^(TestTour|Example)")
			})
		}
	}
}

// Package guarantees passes with every server version.
func TestGuarantees(t *testing.T) {
	tests := filepath.Join(t.TempDir(), "guarantees.test")
	output(t, "..", "go", "test", "-c", "-o", tests, "./guarantees")

	for _, s := range servers(t) {
		t.Run("etcd "+s.version, func(t *testing.T) {
			cluster := startCluster(t, 3, s)
			runTests(t, tests, s, cluster, "-test.skip="+skipPattern(s.version))
		})
	}
}

// skipPattern returns a regular expression for the tests that an etcd version is too old to pass.
func skipPattern(version string) string {
	skip := []string{"^$"}
	n := numbers(version)
	minor, patch := n[1], n[2]

	// These versions don't check permissions for nested transactions (CVE-2026-33343) or
	// keepalives, and grant a lease without a login.
	firstFixedPatch := map[int]int{4: 42, 5: 28, 6: 9} // by minor version
	if patch < firstFixedPatch[minor] {
		skip = append(skip, "^TestSharedTransactions$")
		skip = append(skip, "^TestPermissionRevoked$", "^TestPasswordChanged$")
		skip = append(skip, "^TestPasswordInEndpoint_Start$")
	}

	if minor < 5 {
		// Without --pre-vote, a member that can't win an election can block the others for seconds.
		skip = append(skip, "^TestOneMemberFails$")
		// etcd 3.4 rejects the first login, so the frozen member can delay two requests.
		skip = append(skip, "^TestLoginWithFrozenMember$")
		skip = append(skip, "^TestFewLogins$")        // 3.4 can't limit streams
		skip = append(skip, "^TestRestoreWithUsers$") // 3.4 doesn't respond to logins after a restore
	}
	return strings.Join(skip, "|")
}

// runTests runs a compiled test binary against a cluster. Any other clusters that the tests start
// use the same server version.
func runTests(t *testing.T, tests string, s server, cluster *etcdtest.Cluster, flags ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), tests, append(flags, "-test.v", "-test.timeout=10m")...)
	cmd.Dir = filepath.Join("..", "guarantees")
	cmd.Env = slices.Concat(os.Environ(), etcdtest.Variables(cluster.Endpoints()), []string{"LOCKER_ETCD=" + s.path})

	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NotContains(t, string(out), "--- SKIP")
	require.Contains(t, string(out), "--- PASS: ")
}
