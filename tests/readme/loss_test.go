package readme

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// unaware lists the examples that finish before they can notice a loss, and why.
var unaware = map[string]string{
	"Example_errors":          "its only lock stands in for another worker's",
	"ExampleClient_TryDo":     "the same",
	"ExampleClient_Lock_quit": "a quit channel reports no result",
}

// An example that works under a lock doesn't exit with status 0 if it loses that lock. This skips
// Lead, Schedule and Share, which acquire it again.
func TestExamples_Loss(t *testing.T) {
	sources := read(t, "example*_test.go")
	example := regexp.MustCompile(`(?ms)^func (Example\w*)\(.*?^}`)
	worksUnderLock := regexp.MustCompile(`\.(Do|DoAll|TryDo|Once|Guard|Cause)\(|[^u]\.Unlock\(`) // not mu.Unlock

	var names []string
	for _, source := range sources {
		for _, match := range example.FindAllStringSubmatch(source, -1) {
			if worksUnderLock.MatchString(match[0]) && unaware[match[1]] == "" {
				names = append(names, match[1])
			}
		}
	}
	require.Contains(t, names, "ExampleReport_Held")
	program := buildExamples(t, sources, names)

	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cmd := exec.CommandContext(t.Context(), program, name)
			cmd.Env = append(os.Environ(), "LOCKER_ENDPOINTS="+serveLosses(t))
			out, err := cmd.CombinedOutput()
			require.ErrorAs(t, err, new(*exec.ExitError), "%s", out)
			require.Regexp(t, "lost|not found", string(out))
		})
	}
}

// buildExamples builds a program that runs the example that its argument names, and returns its
// path.
func buildExamples(t *testing.T, sources map[string]string, names []string) (program string) {
	t.Helper()
	dir := newDependentModule(t, ".")
	require.NoError(t, pasteExamples(t, dir, sources))

	var main strings.Builder
	main.WriteString(`package main; import ("os"; "example.com/user"); func main() { switch os.Args[1] {`)
	for _, name := range names {
		fmt.Fprintf(&main, "\ncase %q: examples.%s()", name, name)
	}
	main.WriteString("}}")

	program = filepath.Join(t.TempDir(), "main")
	require.NoError(t, os.WriteFile(program+".go", []byte(main.String()), 0o600))
	run(t, "go", "build", "-C", dir, "-o", program, program+".go")
	return program
}

// serveLosses starts an in-memory etcd that deletes every lock as soon as it is acquired, and
// returns its endpoint.
func serveLosses(t *testing.T) (endpoint string) {
	t.Helper()
	cluster := memetcd.New(memetcd.Config{})
	t.Cleanup(cluster.Close)

	deleteLocks := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
		resp, serveErr := serve(ctx, req)

		all, err := cluster.Leader().Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		if err != nil {
			return nil, err
		}
		for _, kv := range all.Kvs {
			if kv.Lease != 0 {
				cluster.Delete(string(kv.Key))
			}
		}
		return resp, serveErr
	}

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(cluster.Leader().Serve(listener, grpc.ChainUnaryInterceptor(deleteLocks)))
	return listener.Addr().String()
}
