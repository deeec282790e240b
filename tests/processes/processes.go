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

	shards := runtime.NumCPU()
	outputs = make([]string, shards)
	var running sync.WaitGroup
	for shard := range shards {
		running.Go(func() {
			output, err := command(t, shard, shards).CombinedOutput()
			outputs[shard] = string(output)
			if err != nil {
				t.Errorf("%v\n%s", err, output)
				return
			}
			t.Logf("%s", output)
		})
	}
	running.Wait()
	return outputs
}

// command returns the command that reruns the test t for one shard.
func command(t *testing.T, shard, shards int) *exec.Cmd {
	cmd := exec.CommandContext(t.Context(), os.Args[0], os.Args[1:]...)
	cmd.Args = append(cmd.Args,
		"-test.v",
		"-test.run=^"+t.Name()+"$",
		fmt.Sprintf("-part=%d/%d", shard, shards),
	)

	// Most goroutines are short-lived, so larger initial stacks save a third of the time.
	defaults := []string{"GOMAXPROCS=1", "GOGC=400", "GODEBUG=adaptivestackstart=1"}
	cmd.Env = append(defaults, os.Environ()...)
	return cmd
}

// Mine reports whether the work item with the given number belongs to this process's shard.
func Mine(number uint64) bool {
	var shard, shards uint64
	if _, err := fmt.Sscanf(*part, "%d/%d", &shard, &shards); err != nil {
		panic(err)
	}
	return number%shards == shard
}
