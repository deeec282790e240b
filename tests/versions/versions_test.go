// Package versions tests locker with each etcd in use: 3.4, 3.5, 3.6 and 3.7. The guarantees hold
// with each server, the API works with each client of etcd, and a cluster is upgraded from one
// version to the next.
//
// Go builds the servers from their modules. If the machine has an etcd installed, the tests use
// that as well. -v prints the versions.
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

	"github.com/PumpkinSeed/locker/internal/etcdtest"
	"github.com/stretchr/testify/require"
	"go.etcd.io/etcd/api/v3/version"
)

func TestMain(m *testing.M) { etcdtest.Main(m) }

// server is an etcd.
type server struct {
	version string // as it tells it itself
	path    string // for etcdtest
}

// tools are modules that do nothing else than to name an old etcd as their tool. Go builds it, and
// keeps it in its cache.
var tools = []struct{ release, module, name string }{
	{"3.4.", "etcd34", "etcd"},
	{"3.5.", "etcd35", "server"},
	{"3.6.", "etcd36", "server"},
}

// servers are all that the client is for and that there are here, the oldest first.
func servers(t *testing.T) []server {
	t.Helper()
	all := []server{{version.Version, "self"}}
	for _, tool := range tools {
		path := output(t, tool.module, "go", "tool", "-n", tool.name)
		s := server{versionOf(t, path), path}
		require.True(t, strings.HasPrefix(s.version, tool.release), "%+v is %+v", tool, s)
		all = append(all, s)
	}
	if path, err := exec.LookPath("etcd"); err == nil {
		all = append(all, server{versionOf(t, path), path})
	} else {
		t.Log("no etcd is installed on this machine:", err)
	}
	slices.SortFunc(all, func(a, b server) int { return slices.Compare(numbers(a.version), numbers(b.version)) })
	for _, s := range all {
		t.Logf("etcd %s: %s", s.version, s.path)
	}
	return all
}

// versionOf asks a program.
func versionOf(t *testing.T, path string) string {
	t.Helper()
	match := regexp.MustCompile(`etcd Version: (\S+)`).FindStringSubmatch(output(t, "", path, "--version"))
	require.NotNil(t, match, path)
	return match[1]
}

// numbers are what versions are compared by.
func numbers(version string) []int {
	n := make([]int, 3)
	fmt.Sscanf(version, "%d.%d.%d", &n[0], &n[1], &n[2])
	return n
}

// output is what a command prints.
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

// startCluster starts members with that server.
func startCluster(t *testing.T, members int, s server) *etcdtest.Cluster {
	t.Helper()
	cluster := etcdtest.New(t, etcdtest.Options{Members: members, Etcd: []string{s.path}})
	for member := range members {
		require.Equal(t, s.version, runningVersion(t, cluster, member))
	}
	return cluster
}

// clients are those of etcd that the library is built with: what its go.mod asks for, and the later
// ones, by the flags that choose them.
var clients = []struct{ release, flags string }{
	{"3.5", "-modfile=go.mod"},
	{"3.6", "-modfile=tests/versions/clients/etcd36.mod"},
	{"3.7", "-modfile=tests/versions/clients/etcd37.mod"},
}

// The tour and the examples of the API work with each client of etcd and each server.
func TestClients(t *testing.T) {
	all := servers(t)
	for _, client := range clients {
		tests := filepath.Join(t.TempDir(), "locker.test")
		output(t, filepath.Join("..", ".."), "go", "test", client.flags, "-c", "-o", tests, ".")
		for _, s := range all {
			for _, members := range []int{1, 3} {
				t.Run(fmt.Sprintf("client %s, etcd %s, members: %d", client.release, s.version, members), func(t *testing.T) {
					runTests(t, tests, s, startCluster(t, members, s), "-test.run=^(TestTour|Example)")
				})
			}
		}
	}
}

// The guarantees hold with each server.
func TestGuarantees(t *testing.T) {
	tests := filepath.Join(t.TempDir(), "guarantees.test")
	output(t, "..", "go", "test", "-c", "-o", tests, "./guarantees")
	for _, s := range servers(t) {
		t.Run("etcd "+s.version, func(t *testing.T) {
			runTests(t, tests, s, startCluster(t, 3, s), "-test.skip="+skipPattern(s.version))
		})
	}
}

// skipPattern returns the tests that an old etcd cannot pass.
func skipPattern(version string) string {
	skip := []string{"^$"}
	n := numbers(version)
	if n[2] < map[int]int{4: 42, 5: 28, 6: 9}[n[1]] { // it does not check the rights of nested transactions: CVE-2026-33343
		skip = append(skip, "^TestSharedTransactions$")
		skip = append(skip, "^TestPermissionRevoked$") // nor those of a renewal
	}
	if n[1] < 5 { // without --pre-vote, a member that cannot win an election may prevent others for seconds
		skip = append(skip, "^TestOneMemberFails$")
		skip = append(skip, "^TestLoginWithFrozenMember$") // it refuses the first request for a token, so the member can delay two
		skip = append(skip, "^TestFewLogins$")             // it has no limit for streams
		skip = append(skip, "^TestRestoreWithUsers$")      // after the restore, it does not answer the login
	}
	return strings.Join(skip, "|")
}

// runTests runs compiled tests against a cluster. The tests may start other clusters with the same
// server.
func runTests(t *testing.T, tests string, s server, cluster *etcdtest.Cluster, flags ...string) {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), tests, append(flags, "-test.v", "-test.timeout=10m")...)
	cmd.Dir = filepath.Join("..", "guarantees")
	cmd.Env = append(os.Environ(), "LOCKER_ENDPOINTS="+strings.Join(cluster.Endpoints(), ","), "LOCKER_ETCD="+s.path)
	out, err := cmd.CombinedOutput()
	require.NoError(t, err, "%s", out)
	require.NotContains(t, string(out), "--- SKIP")
	require.Contains(t, string(out), "--- PASS: ")
}
