// Package processes splits a test among one process for each processor. Each of them has only one,
// because the Go scheduler would otherwise run the goroutines of a seed in another order each time.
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

// part is set in the processes that Run starts.
var part = flag.String("part", "", "run only this shard of the test, such as 0/2; if empty, run all shards with one process per CPU")

// Run runs the test t in several processes. It logs their outputs, and returns them. In these
// processes it returns nil at once, and Mine says what they do.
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
			// Most goroutines are short, so larger stacks from the start save a third of the time.
			process.Env = append([]string{"GOMAXPROCS=1", "GOGC=400", "GODEBUG=adaptivestackstart=1"}, os.Environ()...)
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

// Mine reports whether the piece of work with this number belongs to this process.
func Mine(number uint64) bool {
	var this, parts uint64
	if _, err := fmt.Sscanf(*part, "%d/%d", &this, &parts); err != nil {
		panic(err)
	}
	return number%parts == this
}
