package readme

import (
	"context"
	"fmt"
	"net"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"

	"github.com/PumpkinSeed/locker/internal/memetcd"
)

// exampleFiles matches the files with the library's examples.
const exampleFiles = "example*_test.go"

// standIn is the reason for an example that only needs a held lock to look at or to compete for.
const standIn = "its lock stands in for another worker's"

// unaware lists the examples that finish before they can notice a loss, and why.
var unaware = map[string]string{
	"Example_errors":              standIn,
	"ExampleClient_Follow":        standIn,
	"ExampleClient_Get":           standIn,
	"ExampleClient_Holders":       standIn,
	"ExampleClient_Holders_since": standIn,
	"ExampleClient_Inspect":       standIn,
	"ExampleClient_TryDo":         standIn,
	"ExampleLockDenied":           standIn,
	"ExampleClient_Lock_quit":     "a quit channel reports no result",
}

// An example that acquires a lock doesn't exit with status 0 if it loses that lock. This skips
// Lead, Schedule and Share, which acquire it again.
func TestExamples_Loss(t *testing.T) {
	// Select by the acquisition, because a faulty example may never release or check its lock.
	names := examplesCalling(t, "Do|DoAll|TryDo|Once|Lock|TryLock|LockWait")
	names = slices.DeleteFunc(names, func(name string) bool { return unaware[name] != "" })
	program := buildExamples(t, names)

	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			out, err := runExample(t, program, name, serveLosses(t))
			require.ErrorAs(t, err, new(*exec.ExitError), out)
			require.Regexp(t, "lost|not found", out)
		})
	}
}

// If etcd rejects any of an example's acquisitions, the example fails and prints Report.Err.
func TestExamples_Rejected(t *testing.T) {
	names := examplesCalling(t, "Lock|TryLock|LockWait")
	program := buildExamples(t, names)

	for _, name := range names {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for allowed := int64(0); ; allowed++ {
				endpoint, attempts := serveRejections(t, allowed)
				out, err := runExample(t, program, name, endpoint)
				if attempts.Load() <= allowed { // nothing was left to reject
					require.NoError(t, err, out)
					require.NotZero(t, allowed, "etcd saw no acquisition")
					return
				}

				require.ErrorAs(t, err, new(*exec.ExitError), out)
				require.Regexp(t, "panic: .*permission denied", out)
			}
		})
	}
}

// examplesCalling returns the names of the library's examples that call one of the methods, which
// are separated by "|".
func examplesCalling(t *testing.T, methods string) (names []string) {
	t.Helper()
	example := regexp.MustCompile(`(?ms)^func (Example\w*)\(.*?^}`)
	call := regexp.MustCompile(`\.(` + methods + `)\([^)]`) // sync.Mutex.Lock has no arguments

	for _, source := range read(t, exampleFiles) {
		for _, match := range example.FindAllStringSubmatch(source, -1) {
			if call.MatchString(match[0]) {
				names = append(names, match[1])
			}
		}
	}
	require.Contains(t, names, "ExampleReport_Held")
	return names
}

// runExample runs an example in a program from buildExamples, and returns its combined output.
func runExample(t *testing.T, program, name, endpoint string) (output string, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute) // only catches a hang
	defer cancel()

	cmd := exec.CommandContext(ctx, program, name)
	cmd.Env = append(os.Environ(), "LOCKER_ENDPOINTS="+endpoint)
	out, err := cmd.CombinedOutput()
	require.NoError(t, ctx.Err(), "the example hangs:\n%s", out)
	return string(out), err
}

// buildExamples builds a program that runs the example that its argument names, and returns its
// path.
func buildExamples(t *testing.T, names []string) (program string) {
	t.Helper()
	dir := newDependentModule(t, ".")
	require.NoError(t, pasteExamples(t, dir, read(t, exampleFiles)))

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

	return listen(t, cluster, deleteLocks)
}

// serveRejections starts an in-memory etcd that denies every acquisition after the allowed number.
// It returns its endpoint, and a counter of the acquisitions that it has received.
func serveRejections(t *testing.T, allowed int64) (endpoint string, attempts *atomic.Int64) {
	t.Helper()
	cluster := memetcd.New(memetcd.Config{})
	t.Cleanup(cluster.Close)

	attempts = new(atomic.Int64)
	reject := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, serve grpc.UnaryHandler) (any, error) {
		if txn, _ := req.(*pb.TxnRequest); !acquires(txn) {
			return serve(ctx, req)
		}

		attempt := attempts.Add(1)
		if attempt > allowed {
			return nil, rpctypes.ErrGRPCPermissionDenied
		}
		return serve(ctx, req)
	}

	return listen(t, cluster, reject), attempts
}

// acquires reports whether a transaction, which may be nil, can write a key with a lease.
func acquires(txn *pb.TxnRequest) bool {
	return slices.ContainsFunc(slices.Concat(txn.GetSuccess(), txn.GetFailure()), func(op *pb.RequestOp) bool {
		return op.GetRequestPut().GetLease() != 0 || acquires(op.GetRequestTxn())
	})
}

// listen serves a cluster on a loopback port through an interceptor, and returns the endpoint.
func listen(t *testing.T, cluster *memetcd.Cluster, intercept grpc.UnaryServerInterceptor) (endpoint string) {
	t.Helper()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	t.Cleanup(cluster.Leader().Serve(listener, grpc.ChainUnaryInterceptor(intercept)))
	return listener.Addr().String()
}
