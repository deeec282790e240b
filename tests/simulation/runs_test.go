package simulation

import (
	"flag"
	"fmt"
	"iter"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/pprof"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/PumpkinSeed/locker/internal/simnet"
	"github.com/PumpkinSeed/locker/tests/processes"
)

var (
	firstSeed     = flag.Uint64("seed", 1, "first seed to simulate")
	seeds         = flag.Uint64("seeds", 0, "number of seeds to simulate; 0 means 20, or 1 if -seed is set")
	firstSchedule = flag.Uint64("schedule", 0, "first schedule, which decides the order of a seed's simultaneous events")
	schedules     = flag.Uint64("schedules", 1, "number of schedules to try for each seed")
	printHistory  = flag.Bool("history", false, "print the history of each run")
	replays       = flag.Uint64("replays", 4, "number of seeds that TestReplay runs twice")
)

// A run identifies one simulation. The seed decides the scenario: what the clients do, and which
// faults they meet. With the overlay, the seed and the schedule together decide everything else.
type run struct {
	test           string // the name of the test function
	seed, schedule uint64
}

// runs returns this process's share of the runs that the flags select. It uses every nth seed.
func runs(t *testing.T, n uint64) iter.Seq[run] {
	count := *seeds
	if count == 0 {
		count = 20
		if *firstSeed != 1 {
			count = 1
		}
	}
	return func(yield func(run) bool) {
		var number uint64
		for seed := *firstSeed; seed < *firstSeed+count; seed += n {
			for i := range *schedules {
				if number++; processes.Mine(number) && !yield(run{t.Name(), seed, *firstSchedule + i}) {
					return
				}
			}
		}
	}
}

// flags returns the flags that select the run, including those that change its scenario.
func (r run) flags() []string {
	args := []string{fmt.Sprint("-seed=", r.seed), "-seeds=1", fmt.Sprint("-schedule=", r.schedule)}
	for _, name := range []string{"login", "detach", "rw"} {
		if flag.Lookup(name).Value.String() == "true" {
			args = append(args, "-"+name)
		}
	}
	return args
}

// command returns the shell command that repeats the run.
func (r run) command() string {
	overlay := "go run -C tests ./replay"
	if delayed {
		overlay += " -delays"
	}
	return fmt.Sprintf(`go test -C tests -overlay "$(%s)" ./simulation -run %s %s`, overlay, r.test, strings.Join(r.flags(), " "))
}

// bubble calls simulate in virtual time. A leaked goroutine makes synctest panic, which counts as a
// violation. Any other panic crashes the process, and the goroutine's label then names the run.
func (r run) bubble(t *testing.T, h *history, simulate func()) {
	defer func() {
		if p := recover(); p != nil {
			h.broken("panic: %v", p)
		}
	}()
	pprof.SetGoroutineLabels(pprof.WithLabels(t.Context(), pprof.Labels("run", strings.Join(r.flags(), " "))))
	simnet.Replay(fmt.Sprint(r.seed), r.schedule, func() {
		synctest.Test(t, func(*testing.T) {
			h.start = time.Now()
			simulate()
		})
	})
}

// report fails the test if the run violated a guarantee, and saves its history. scenario describes
// what the seed chose.
func (r run) report(t *testing.T, h *history, scenario string) {
	t.Helper()
	if *printHistory {
		t.Logf("the history of seed %d, with hash %x:\n%s", r.seed, h.hash(), strings.Join(h.log, "\n"))
	}
	if len(h.violations) == 0 {
		return
	}
	lines := 300
	if t.Failed() { // one long excerpt is enough
		lines = 20
	}
	how := "To replay it:"
	if !simnet.Repeatable() {
		how = "This run can't be replayed without the overlay. To search for one that can, add -schedules=100 to:"
	}
	path := filepath.Join(os.TempDir(), fmt.Sprintf("locker-%s-%d-%x.log", r.test, r.seed, h.hash()))
	assert.NoError(t, os.WriteFile(path, fmt.Appendf(nil, "%s\n%s\n\n%s\n", r.command(), scenario, strings.Join(h.log, "\n")), 0o644))
	t.Errorf("seed %d violates a guarantee:\n%s\n\n%s\n\nPreceding history:\n%s\n\nThe whole history is in %s\n%s\n\t%s",
		r.seed, strings.Join(h.violations, "\n"), scenario, strings.Join(h.log[max(0, h.firstViolation-lines):h.firstViolation], "\n"), path, how, r.command())
}

// replayed is like synctest.Test, but repeatable with the overlay, for a test that takes no seed.
func replayed(t *testing.T, test func(*testing.T)) {
	simnet.Replay(t.Name(), *firstSchedule, func() { synctest.Test(t, test) })
}

// A run has the same history in this process, after other runs, as in a new process that collects
// garbage far more often. Another schedule gives it another history.
func TestReplay(t *testing.T) {
	if !simnet.Repeatable() {
		t.Skip("needs the overlay from tests/replay")
	}
	if processes.Run(t) != nil {
		return
	}
	tests := map[string]func(run) *history{
		"TestSimulation": func(r run) *history { return &simulate(t, r).history },
		"TestJobs":       func(r run) *history { return &simulateJobs(t, r).history },
	}
	for test, simulate := range tests {
		for i := range *replays {
			if !processes.Mine(i) || test == "TestJobs" && i%10 != 0 {
				continue
			}
			r := run{test, *firstSeed + i, *firstSchedule}
			hash := simulate(r).hash()
			alone := exec.CommandContext(t.Context(), os.Args[0], append(r.flags(), "-test.run=^"+test+"$", "-test.v", "-history", "-part=0/1")...)
			alone.Env = append(os.Environ(), "GOGC=50")
			output, _ := alone.Output() // the other tests report violations
			assert.True(t, strings.Contains(string(output), fmt.Sprintf("with hash %x:", hash)), "the history differs: %s", r.command())
			if r.schedule++; i == 0 {
				require.NotEqual(t, hash, simulate(r).hash(), "the schedule has no effect: %s", r.command())
			}
		}
	}
}
