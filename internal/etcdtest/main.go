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
	explicit := false
	flag.Visit(func(f *flag.Flag) {
		if f.Name == "test.parallel" {
			explicit = true
		}
	})
	if explicit {
		return
	}

	n = max(n, runtime.GOMAXPROCS(0))
	flag.Set("test.parallel", strconv.Itoa(n))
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
	*machines = Inherited()
	if len(*machines) > 0 {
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

// exit exits with the tests' exit code, or with 1 if they passed but leaked goroutines.
func exit(code int) {
	if code != 0 {
		os.Exit(code)
	}

	if leaked := leakedGoroutines(); len(leaked) > 0 {
		stacks := strings.Join(leaked, "\n\n")
		fmt.Fprintf(os.Stderr, "FAIL: %d goroutines outlive the tests:\n\n%s\n", len(leaked), stacks)
		os.Exit(1)
	}
	os.Exit(0)
}

// leakedGoroutines returns the stacks of the other goroutines that don't exit.
func leakedGoroutines() []string {
	const (
		gracePeriod  = 10 * time.Second // some goroutines may still be about to return
		pollInterval = 5 * time.Millisecond
	)

	deadline := time.Now().Add(gracePeriod)
	for {
		stacks := otherGoroutines()
		if len(stacks) == 0 || time.Now().After(deadline) {
			return stacks
		}
		time.Sleep(pollInterval)
	}
}

// Goroutines returns the number of other goroutines. It stops the world to count them, whereas
// [runtime.NumGoroutine] can be off by dozens while the runtime is recycling finished goroutines.
func Goroutines() int { return len(otherGoroutines()) }

// otherGoroutines returns the stacks of all goroutines except the caller's and the one that package
// os/signal keeps running once it has been used.
func otherGoroutines() (stacks []string) {
	others := allStacks()[1:]
	for _, stack := range others {
		if !strings.Contains(stack, "\nos/signal.loop()") {
			stacks = append(stacks, stack)
		}
	}
	return stacks
}

// allStacks returns the stack of every goroutine, starting with the caller's.
func allStacks() []string {
	for size := 64 << 10; ; size *= 2 {
		buf := make([]byte, size)
		n := runtime.Stack(buf, true /* all goroutines */)
		if n < size {
			return strings.Split(string(buf[:n]), "\n\n")
		}
	}
}
