package etcdtest

import (
	"context"
	"flag"
	"fmt"
	"os"
	"runtime"
	"strconv"
	"strings"
	"testing"
	"time"
)

// Parallel lets n of a package's tests run in parallel, or GOMAXPROCS if that is more. It is meant
// for tests that mostly wait. An explicit -parallel flag takes precedence.
func Parallel(n int) {
	flag.Parse()
	given := false
	flag.Visit(func(f *flag.Flag) { given = given || f.Name == "test.parallel" })
	if !given {
		flag.Set("test.parallel", strconv.Itoa(max(n, runtime.GOMAXPROCS(0))))
	}
}

// Main runs a package's tests and exits. It fails if the tests leak goroutines. It hides the
// developer's cluster from the tests; see [Confine].
func Main(m *testing.M) {
	Confine(nil)
	exit(m.Run())
}

// MainWithCluster is like [Main], but for tests that share a cluster. It starts one with three
// members, unless a parent test has already started one, and stores the endpoints in *machines.
func MainWithCluster(m *testing.M, machines *[]string) {
	if *machines = Inherited(); len(*machines) > 0 {
		Confine(*machines)
		exit(m.Run())
	}
	cluster, err := Start(context.Background(), Options{Members: 3})
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	*machines = cluster.Endpoints()
	Confine(*machines)
	code := m.Run()
	if err := cluster.Close(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		code = 1
	}
	exit(code)
}

// exit exits with the tests' exit code, or with 1 if they passed but leaked goroutines. It waits up
// to 10 s, because some goroutines may still be about to return.
func exit(code int) {
	for deadline := time.Now().Add(10 * time.Second); code == 0; time.Sleep(5 * time.Millisecond) {
		left := otherGoroutines()
		if len(left) == 0 {
			break
		}
		if time.Now().After(deadline) {
			fmt.Fprintf(os.Stderr, "FAIL: %d goroutines outlive the tests:\n\n%s\n", len(left), strings.Join(left, "\n\n"))
			code = 1
		}
	}
	os.Exit(code)
}

// Goroutines returns the number of other goroutines. It stops the world to count them, whereas
// [runtime.NumGoroutine] can be off by dozens while the runtime is recycling finished goroutines.
func Goroutines() int { return len(otherGoroutines()) }

// otherGoroutines returns the stacks of all goroutines except the caller's and the one that package
// os/signal keeps running once it has been used.
func otherGoroutines() (stacks []string) {
	buf := make([]byte, 64<<10)
	n := runtime.Stack(buf, true)
	for ; n == len(buf); n = runtime.Stack(buf, true) {
		buf = make([]byte, 2*len(buf))
	}
	// The first stack is the caller's.
	for i, stack := range strings.Split(string(buf[:n]), "\n\n") {
		if i > 0 && !strings.Contains(stack, "\nos/signal.loop()") {
			stacks = append(stacks, stack)
		}
	}
	return stacks
}
