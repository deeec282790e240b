// Package processes shards a test across one process per CPU. Each process runs with GOMAXPROCS=1,
// because the Go scheduler would otherwise run a seed's goroutines in a different order each time.
package processes

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"testing"
)

// part is set in the child processes that [Run] starts.
var part = flag.String("part", "", "run only this shard of the test, such as 0/2; if empty, run all shards with one process per CPU")

// Run reruns the test t in one child process per CPU, and logs and returns the output of each. In a
// child process, it returns nil immediately, and the test should call [Mine] to select its work.
func Run(t *testing.T) (outputs []string) {
	if *part != "" {
		return nil
	}
	parts := runtime.NumCPU()
	outputs = make([]string, parts)
	var running sync.WaitGroup
	for i := range parts {
		running.Go(func() {
			process := exec.CommandContext(t.Context(), os.Args[0], append(os.Args[1:], "-test.v", "-test.run=^"+t.Name()+"$", fmt.Sprintf("-part=%d/%d", i, parts))...)
			// Most goroutines are short-lived, so larger initial stacks save a third of the time. A
			// test can put its seed in a goroutine label, for the traceback of a crash.
			process.Env = append([]string{"GOMAXPROCS=1", "GOGC=400", "GODEBUG=adaptivestackstart=1,tracebacklabels=1"}, os.Environ()...)
			output, err := process.CombinedOutput()
			if outputs[i] = string(output); err != nil {
				t.Errorf("%v\n%s", err, output)
			} else {
				t.Logf("%s", output)
			}
		})
	}
	running.Wait()
	return outputs
}

// Mine reports whether the work item with the given number belongs to this process's shard.
func Mine(number uint64) bool {
	var this, parts uint64
	if _, err := fmt.Sscanf(*part, "%d/%d", &this, &parts); err != nil {
		panic(err)
	}
	return number%parts == this
}
